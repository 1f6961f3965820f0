"""What consistency levels, leaders, sessions and home regions guarantee under faults."""
