"""Tests of `everwrite.server.ring_control`."""
