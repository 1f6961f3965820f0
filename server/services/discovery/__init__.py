"""How stock Redis clients find a node: Sentinel, Redis Cluster, health checks and maintenance notices."""
