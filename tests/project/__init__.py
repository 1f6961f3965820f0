"""Checks of the repository: lint, layers and documentation examples."""
