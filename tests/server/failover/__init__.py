"""Tests of `everwrite.server.failover`."""
