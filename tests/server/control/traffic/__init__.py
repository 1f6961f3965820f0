"""Tests of `everwrite.server.control.traffic`."""
