"""Tests of `everwrite.server.control.database_moves`."""
