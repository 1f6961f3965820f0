"""Tests of `everwrite.server.services.inspection`."""
