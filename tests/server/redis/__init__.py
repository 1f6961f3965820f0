"""Tests of `everwrite.server.redis`."""
