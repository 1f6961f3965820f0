"""Tests of `everwrite.server.services`."""
