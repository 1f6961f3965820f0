"""Tests of `everwrite.keys`."""
