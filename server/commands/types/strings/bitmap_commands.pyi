"""Commands on the bits of strings: native handlers only."""
