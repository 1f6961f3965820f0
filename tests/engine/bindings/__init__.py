"""Tests of `everwrite.bindings`."""
