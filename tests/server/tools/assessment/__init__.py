"""`everwrite assess`."""
