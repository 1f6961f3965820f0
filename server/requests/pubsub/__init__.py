"""Pub/sub, keyspace notifications and client tracking, across the nodes of a cluster."""
