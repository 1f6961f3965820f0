"""Steering clients to healthy regions by DNS and anycast."""
