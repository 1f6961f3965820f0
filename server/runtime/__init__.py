"""How a node starts and stops."""
