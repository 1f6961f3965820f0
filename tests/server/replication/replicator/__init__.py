"""Tests of `everwrite.server.replication.replicator`."""
