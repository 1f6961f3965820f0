"""Forwarding of commands to the home region of their keys; see docs/internals/protocols/forwarding.md."""
