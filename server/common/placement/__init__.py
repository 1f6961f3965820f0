"""Where data and clients go: a region's ring, and the topology between regions."""
