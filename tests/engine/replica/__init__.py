"""Tests of `everwrite.replica`."""
