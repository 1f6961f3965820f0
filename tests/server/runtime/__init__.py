"""Tests of `everwrite.server.runtime`."""
