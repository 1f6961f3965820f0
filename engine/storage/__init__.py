"""The LSM tree: memtables, table files, the block cache and compaction."""
