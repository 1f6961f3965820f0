"""The search commands of a node: routing, scheduling and merging replies."""
