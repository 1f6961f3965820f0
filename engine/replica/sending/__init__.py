"""Streaming the log or a resync to other replicas."""
