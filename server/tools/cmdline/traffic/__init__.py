"""Subcommands that steer clients: DNS, anycast and load balancers."""
