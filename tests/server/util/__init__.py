"""Tests of `everwrite.server.util`."""
