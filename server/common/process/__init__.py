"""What a node's process needs from the operating system: ports, file descriptors, name lookups, systemd."""
