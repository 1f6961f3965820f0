"""The witness: a third site that votes, and stores no keys."""
