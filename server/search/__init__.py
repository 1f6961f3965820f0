"""Search indexes and their queries (`FT.*`); docs/internals/search.md has the design."""
