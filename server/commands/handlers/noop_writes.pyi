"""Writes that change nothing visible in a watched key: native functions only."""
