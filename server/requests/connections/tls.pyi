"""TLS on client connections. It has no Python interface."""
