"""Tests of `everwrite.server.reactor`."""
