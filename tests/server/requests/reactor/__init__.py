"""Tests of `everwrite.server.requests.reactor`."""
