"""How a change reaches other nodes: the peer protocol, leader election and the replicator."""
