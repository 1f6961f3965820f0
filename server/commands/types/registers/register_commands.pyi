"""Native handlers of the commands on flags and registers; there is no Python interface."""
