"""Erasing keys, and their bytes, on every node."""
