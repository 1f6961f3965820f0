"""Status reports and key states, collected from every node of the cluster."""
