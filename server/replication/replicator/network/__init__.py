"""The I/O of replication: sockets, TLS, the Kafka tunnel and stall signals."""
