"""Comparing and exchanging key states, for anti-entropy and read repair."""
