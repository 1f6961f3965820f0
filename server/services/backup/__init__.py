"""Online backups, log archiving, and restoring into a running cluster."""
