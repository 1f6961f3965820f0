"""The geo commands: native handlers only."""
