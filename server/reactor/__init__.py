"""The native event loop that serves Redis clients."""
