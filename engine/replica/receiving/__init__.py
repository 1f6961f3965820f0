"""Applying batches and key states from other replicas."""
