"""Index definitions, command arguments and tokenization."""
