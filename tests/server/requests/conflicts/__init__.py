"""Tests of `everwrite.server.requests.conflicts`."""
