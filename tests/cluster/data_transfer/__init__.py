"""Data that enters or leaves a cluster: backup, restore, import and the change feed."""
