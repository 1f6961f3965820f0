"""The file system interface, and its in-memory and fault-injecting implementations."""
