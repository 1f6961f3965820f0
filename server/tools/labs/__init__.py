"""`everwrite lab`: a multi-region cluster on one machine."""
