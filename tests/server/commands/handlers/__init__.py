"""Tests of `everwrite.server.commands.handlers`."""
