"""Tests of `everwrite.server.quorum`."""
