"""Tests of `everwrite.server.control.region_health`."""
