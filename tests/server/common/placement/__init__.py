"""Tests of `everwrite.server.common.placement`."""
