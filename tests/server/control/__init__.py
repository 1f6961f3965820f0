"""Tests of `everwrite.server.control`."""
