"""Tests of `everwrite.server.homes`."""
