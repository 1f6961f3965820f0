"""The Kafka sink: a client process that publishes the change feed."""
