"""Tests of `everwrite.server.requests.scatter`."""
