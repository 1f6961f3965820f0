"""The `everwrite` command."""
