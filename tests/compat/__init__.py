"""Compatibility with released versions: public surface, stored data and rolling upgrades."""
