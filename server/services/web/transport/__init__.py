"""The HTTP/1.1 server: connections, parsing and responses."""
