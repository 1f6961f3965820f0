"""Tests of `everwrite.server.sessions`."""
