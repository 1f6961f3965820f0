"""The cluster-wide configuration, and adding and expelling regions."""
