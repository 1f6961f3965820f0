"""Workloads and faults for the simulator."""
