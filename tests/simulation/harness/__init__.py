"""The simulated world: time, network, disks and nodes."""
