"""Region health, drains, manual failover and alerts."""
