"""Tests of `everwrite.server.common.dns`."""
