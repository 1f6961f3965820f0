"""Tests of `everwrite.server.traffic`."""
