"""Applies the eviction settings, and chooses the region that evicts an excess."""
