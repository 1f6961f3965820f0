"""Causal sessions, home regions, conflict handling and multi-node commands."""
