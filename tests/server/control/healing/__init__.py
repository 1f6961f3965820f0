"""Tests of scrubs and repairs."""
