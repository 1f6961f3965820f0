"""Conflict handling: the conflict journal and the operator's resolvers."""
