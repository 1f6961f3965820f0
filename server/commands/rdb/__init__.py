"""Redis's serialization format (RDB): files, and the values that DUMP and RESTORE exchange."""
