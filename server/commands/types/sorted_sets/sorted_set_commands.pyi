"""Native handlers of the sorted-set commands; there is no Python interface."""
