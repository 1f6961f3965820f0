"""Tests of `everwrite.server.routing`."""
