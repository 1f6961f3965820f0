"""Tests of `everwrite.server.common.settings`."""
