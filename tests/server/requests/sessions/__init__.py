"""Tests of `everwrite.server.requests.sessions`."""
