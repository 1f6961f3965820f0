"""Tests of `everwrite.client`."""
