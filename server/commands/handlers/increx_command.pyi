"""INCREX: native handlers only."""
