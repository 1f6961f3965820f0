"""XGROUP: native handlers only."""
