"""Import from Redis's files or its replication stream."""
