"""Expiry of keys, and their lifetime records."""
