"""The change feed of a region: reading it from the replicas, and serving it to authorized clients."""
