"""Decides when expired keys and tombstones can be removed."""
