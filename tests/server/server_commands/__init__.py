"""Tests of `everwrite.server.server_commands`."""
