"""Guards against foreign, rolled-back, cloned and expelled stores."""
