"""Clocks, CRDT states and their join, and the encodings of changes, digests and tokens."""
