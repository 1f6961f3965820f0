"""Tests of `everwrite.server.services.backup`."""
