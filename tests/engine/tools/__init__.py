"""Tests of `everwrite.tools`."""
