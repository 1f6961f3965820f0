"""Tests of `everwrite.server.control.config_sync`."""
