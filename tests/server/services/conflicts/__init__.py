"""Tests of `everwrite.server.services.conflicts`."""
