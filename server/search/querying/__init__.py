"""Parsing, matching and ranking queries."""
