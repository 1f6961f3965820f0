"""The differential test of replication by log and by states."""
