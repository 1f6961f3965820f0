"""Test doubles for a node's peers and subsystems."""
