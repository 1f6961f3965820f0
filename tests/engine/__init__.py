"""Tests of `everwrite`."""
