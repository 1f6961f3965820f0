"""Tests of `everwrite.server.conf`."""
