"""HyperLogLog commands: native handlers only."""
