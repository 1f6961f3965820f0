"""The agent of the cluster-wide configuration."""

from collections.abc import Callable
from functools import partial

from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.policies import allowed_resolvers, configured_policies
from everwrite.server.control.config_sync.config_agent import ConfigAgent
from everwrite.server.control.config_sync.roll import roll_of
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["assemble_configuration"]


def assemble_configuration(core: Core, messaging: Messaging, routing: Routing) -> ConfigAgent:
    """Build the agent that votes with the other nodes or, if the node's settings say so, uses etcd."""
    config, membership = core.config, core.membership
    make: Callable[..., ConfigAgent] = ConfigAgent
    if config.etcd is not None:
        from everwrite.server.control.config_sync.etcd_agent import EtcdAgent
        from everwrite.server.control.config_sync.etcd_client import EtcdClient

        make = partial(
            EtcdAgent,
            etcd=EtcdClient(config.etcd),
            prefix=f"{config.etcd.prefix.rstrip('/')}/{config.cluster}/",
            lease_seconds=config.etcd.lease_seconds,
            left_out=lambda: membership.left_out,
        )
    agent = make(
        core.store,
        RingFile(config.data, "config-votes"),
        place=(config.region, config.node),
        regions=core.reachable_members,
        neighbours=routing.coordination.living_neighbours,
        stores=lambda: membership.stores,
        roll=partial(roll_of, core.store, membership),
        call=routing.remote.ask,
        written=messaging.transport.local_write,
        resolvers=allowed_resolvers(configured_policies(config), config.resolvers),
        rings=lambda: (membership.rings(), membership.left_out),
        lacks_votes=membership.lacks_votes,
        witness=routing.witness,
    )
    routing.remote.servers[CONFIG] = agent.serve
    return agent
