"""Tests of `everwrite.server.requests.deferred`."""
