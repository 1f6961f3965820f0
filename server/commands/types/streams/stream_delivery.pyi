"""XREADGROUP and XACK: native handlers only."""
