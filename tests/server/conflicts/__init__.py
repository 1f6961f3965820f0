"""Tests of `everwrite.server.conflicts`."""
