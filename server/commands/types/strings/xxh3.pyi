"""XXH3: native functions only."""
