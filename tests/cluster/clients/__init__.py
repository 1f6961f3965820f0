"""Redis clients, the Python clients and their features against real nodes."""
