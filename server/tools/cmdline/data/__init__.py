"""Subcommands that copy, stream, assess or erase data."""
