"""The subsystems of a node. Each assembles its own parts from the subsystems that `Node` has built before it."""
