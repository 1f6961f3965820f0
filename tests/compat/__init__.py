"""Compatibility with released versions: documented programs, stored data and rolling upgrades."""
