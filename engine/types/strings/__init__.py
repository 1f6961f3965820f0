"""Strings and counters, with their edits, bit writes and siblings."""
