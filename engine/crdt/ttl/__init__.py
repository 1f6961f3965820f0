"""The TTLs of keys and fields in a state, and their join."""
