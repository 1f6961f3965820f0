"""Tests of `everwrite.server.requests.quorum`."""
