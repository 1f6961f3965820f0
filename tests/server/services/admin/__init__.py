"""Tests of `everwrite.server.services.admin`."""
