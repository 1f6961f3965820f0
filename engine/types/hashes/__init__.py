"""Hashes (maps) and the TTLs of their fields."""
