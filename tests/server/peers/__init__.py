"""Tests of `everwrite.server.peers`."""
