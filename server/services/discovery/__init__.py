"""How stock Redis clients find a region's leader: the Sentinel and Redis Cluster commands."""
