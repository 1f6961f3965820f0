"""Detection and repair of conflicts between expiry and concurrent updates."""
