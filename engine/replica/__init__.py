"""The durable store: recovery, maintenance, and changes to and from other replicas."""
