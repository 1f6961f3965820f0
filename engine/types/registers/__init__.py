"""Flags, and multi-value, max and min registers."""
