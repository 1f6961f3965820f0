"""Tests of `everwrite.server.inspection`."""
