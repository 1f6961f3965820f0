"""Limits on live data: counting it, evicting keys by Redis's policies, and refusing writes when none can go."""
