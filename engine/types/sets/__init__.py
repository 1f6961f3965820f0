"""Sets. They share their operations with hashes, in keys/collections.pyx."""
