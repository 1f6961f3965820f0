"""Tests of `everwrite.server.replication.protocol`."""
