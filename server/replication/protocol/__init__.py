"""The peer protocol and membership. Sans-I/O."""
