"""Tests of `everwrite.server.process`."""
