"""Tests of `everwrite.server.requests.homes`."""
