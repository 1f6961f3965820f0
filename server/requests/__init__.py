"""Where a request runs, and what its reply waits for."""
