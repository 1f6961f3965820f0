"""Tests of `everwrite.server.dns`."""
