"""The frames of a store's log: parsing, reading and retention."""
