"""Groups of commands: nothing of it is for Python."""
