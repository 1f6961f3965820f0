"""Tests of `everwrite.util`."""
