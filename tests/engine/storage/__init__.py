"""Tests of `everwrite.storage`."""
