"""OBJECT ENCODING, REFCOUNT and FREQ: native handlers only."""
