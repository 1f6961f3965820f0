"""Tests of `everwrite.server`."""
