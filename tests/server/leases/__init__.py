"""Tests of leader leases."""
