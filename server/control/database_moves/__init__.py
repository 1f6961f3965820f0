"""Takeover and hand-back of the instances of regional databases, from their standby copies."""
