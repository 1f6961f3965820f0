"""Replication and convergence between regions."""
