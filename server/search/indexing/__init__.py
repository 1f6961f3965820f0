"""The in-memory indexes, and keeping them in step with the store."""
