"""Tests of `everwrite.server.requests.routing`."""
