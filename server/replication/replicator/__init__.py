"""Replication, bootstrap and anti-entropy, and the transport that drives them."""
