"""Client connections: sockets, buffers, TLS and per-connection state."""
