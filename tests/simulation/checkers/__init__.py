"""The invariants that simulated runs must keep."""
