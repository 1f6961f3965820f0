"""Network I/O and timers: addresses, accept loops, the HTTP client, the native event loop, deadlines."""
