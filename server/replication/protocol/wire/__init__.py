"""Peer messages, their encoding and flow control."""
