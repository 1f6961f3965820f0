"""Tests of `everwrite.server.labs`."""
