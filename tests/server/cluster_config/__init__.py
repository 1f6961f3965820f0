"""Tests of `everwrite.server.cluster_config`."""
