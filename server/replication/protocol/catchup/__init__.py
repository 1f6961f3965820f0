"""Resyncs and large transfers to a peer that is behind."""
