"""The exhaustive search over pairs of command sequences in two regions."""
