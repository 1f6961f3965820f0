"""Tests of `everwrite.server.placement`."""
