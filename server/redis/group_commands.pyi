"""EW.GROUP: nothing of it is for Python."""
