"""Bloom filter commands."""
