"""Tests of `everwrite.crdt`."""
