"""Tests of `everwrite.server.common.process`."""
