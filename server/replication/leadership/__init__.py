"""Leader leases of a region. Sans-I/O; docs/internals/protocols/leases.md has the rules and why they are safe."""
