"""Tests of `everwrite.server.tools.cmdline`."""
