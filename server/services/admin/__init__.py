"""The Redis commands that concern a node or a connection rather than keys: INFO, CONFIG, CLIENT, ACL and others."""
