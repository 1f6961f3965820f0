"""Tests of `everwrite.api`."""
