"""Merkle reconciliation: bootstrap, hand-off, anti-entropy and repair."""
