"""Lists, stored as sequences of positions."""
