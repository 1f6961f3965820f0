"""Lower bounds of replies: nothing of it is for Python."""
