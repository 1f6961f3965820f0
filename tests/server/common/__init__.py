"""Tests of `everwrite.server.common`."""
