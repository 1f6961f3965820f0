"""Disk space: the budget, garbage collection and erasure."""
