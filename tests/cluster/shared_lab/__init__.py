"""Tests that share one lab, and thus one keyspace: each module uses keys of its own."""
