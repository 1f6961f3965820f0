"""Blocking pops: nothing of it is for Python."""
