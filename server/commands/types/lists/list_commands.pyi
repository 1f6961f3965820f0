"""Commands on lists: native handlers only."""
