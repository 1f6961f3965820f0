"""What runs outside a node: the command line, the lab, import and export, and the Kafka sink."""
