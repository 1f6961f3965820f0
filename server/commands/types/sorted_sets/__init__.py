"""Sorted set and geo commands."""
