"""The DNS wire format and the zone that answers queries. Sans-I/O."""
