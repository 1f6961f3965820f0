"""The write-ahead log, which is also the replication log."""
