"""The data routes, and their translation to commands."""
