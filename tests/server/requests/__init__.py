"""Tests of `everwrite.server.requests`."""
