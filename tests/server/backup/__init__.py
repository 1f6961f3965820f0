"""Tests of `everwrite.server.backup`."""
