"""The command table, and the handlers of the commands on data."""
