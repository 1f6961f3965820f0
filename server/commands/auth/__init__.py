"""Users, their passwords and their access rules."""
