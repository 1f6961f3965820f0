"""Node and cluster-wide settings, certificates and token keys."""
