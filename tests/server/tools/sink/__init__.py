"""Tests of `everwrite.server.tools.sink` that need no broker."""
