"""Export to a running Redis, which then follows the change feed."""
