"""How many clients a node admits, given what its other services need."""

from everwrite.server.common.process.descriptors import ClientBudget, client_budget, raise_descriptor_limit
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.control.region_health.agent_check import ASKERS_MAX
from everwrite.server.control.traffic.nameserver import CONNECTIONS_MAX as DNS_CONNECTIONS_MAX
from everwrite.server.replication.replicator.network.kafka_carrier import KAFKA_DESCRIPTORS

__all__ = ["descriptor_budget"]


def descriptor_budget(config: NodeConfig) -> ClientBudget:
    """Raise the limit on file descriptors, and divide what peers and services leave between Redis and HTTP."""
    return client_budget(
        raise_descriptor_limit(),
        peers=len(config.peers),
        other=ASKERS_MAX * bool(config.agent_check)
        + DNS_CONNECTIONS_MAX * (config.dns is not None)
        + KAFKA_DESCRIPTORS * (config.kafka is not None),
    )
