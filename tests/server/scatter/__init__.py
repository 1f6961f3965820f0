"""Tests of `everwrite.server.scatter`."""
