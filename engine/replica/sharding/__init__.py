"""Stores that hold only some partitions: ownership, statistics and purges."""
