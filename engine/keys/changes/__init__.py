"""The output of merges: log frames, and the in-memory stream of key changes."""
