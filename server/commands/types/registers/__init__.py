"""Commands on flags, and on multi-value, max and min registers."""
