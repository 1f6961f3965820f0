"""The problems that `everwrite status` reports, and the clients that diagnostics name."""
