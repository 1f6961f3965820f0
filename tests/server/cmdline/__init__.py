"""Tests of `everwrite.server.cmdline`."""
