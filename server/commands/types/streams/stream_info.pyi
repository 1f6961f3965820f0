"""XINFO: native handlers only."""
