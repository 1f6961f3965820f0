"""Tests of `everwrite.server.common.util`."""
