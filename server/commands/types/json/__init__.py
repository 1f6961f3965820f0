"""JSON commands."""
