"""Users, TLS, bad input and resource limits."""
