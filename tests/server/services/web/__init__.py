"""Tests of `everwrite.server.services.web`."""
