"""Tests of `everwrite.server.services.feed`."""
