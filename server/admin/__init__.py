"""The control plane: configuration agents, etcd, INFO and control commands."""
