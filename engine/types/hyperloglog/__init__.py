"""HyperLogLog sketches."""
