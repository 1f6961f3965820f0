"""Python bindings of the store's native operations."""
