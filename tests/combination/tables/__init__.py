"""The rows from which a seed draws its plan."""
