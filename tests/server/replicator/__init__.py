"""Tests of `everwrite.server.replicator`."""
