"""Tests of `everwrite.server.commands`."""
