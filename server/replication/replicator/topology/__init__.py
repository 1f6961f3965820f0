"""Decides which logs flow over which links: gateways, relays and backfills."""
