"""Tests of `everwrite.server.feed`."""
