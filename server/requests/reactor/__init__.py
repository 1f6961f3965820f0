"""The native event loop that executes the commands of Redis clients."""
