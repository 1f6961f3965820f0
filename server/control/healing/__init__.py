"""Finding damaged files by a background scrub, and repairing them."""
