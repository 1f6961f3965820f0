"""Tests of `everwrite.server.requests.eviction`."""
