"""Tests of `everwrite.server.tools.labs`."""
