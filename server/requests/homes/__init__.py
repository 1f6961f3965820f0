"""Home regions: the buckets whose writes run in one region, and moves of their homes."""
