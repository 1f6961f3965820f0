"""Causal sessions and bounded-staleness reads."""
