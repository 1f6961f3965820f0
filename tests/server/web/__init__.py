"""Tests of `everwrite.server.web`."""
