"""Internal `EW.*` commands, which nodes and tools send."""
