"""Records the assumptions and dependencies of commands, for race reports. Shares an extension with `resp`."""
