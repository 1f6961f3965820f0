"""The control plane: region health, cluster-wide configuration, ownership and traffic steering."""
