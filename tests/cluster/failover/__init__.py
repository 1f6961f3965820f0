"""Readiness, region health and failover."""
