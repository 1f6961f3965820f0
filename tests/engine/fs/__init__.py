"""Tests of `everwrite.fs`."""
