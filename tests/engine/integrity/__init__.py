"""Tests of `everwrite.integrity`."""
