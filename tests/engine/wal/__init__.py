"""Tests of `everwrite.wal`."""
