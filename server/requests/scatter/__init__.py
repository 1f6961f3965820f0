"""Commands that span the nodes of a region: multi-key commands, key listings, flushes and WAIT."""
