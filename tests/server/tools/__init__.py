"""Tests of `everwrite.server.tools`."""
