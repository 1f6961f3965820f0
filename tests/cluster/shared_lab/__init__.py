"""Tests that share one lab. Each uses its own keys, and leaves all nodes running and the settings unchanged."""
