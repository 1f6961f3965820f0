"""The rows of the command table, one module per family of commands."""
