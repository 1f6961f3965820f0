"""Tests of `everwrite.server.replication`."""
