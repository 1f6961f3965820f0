"""The keyspace and the operations of each data type."""
