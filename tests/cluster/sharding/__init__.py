"""Sharded regions and changes of their rings."""
