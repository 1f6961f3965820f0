"""Tests of `everwrite.server.control.rings`."""
