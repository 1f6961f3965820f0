"""Tests of `everwrite.server.requests.pubsub`."""
