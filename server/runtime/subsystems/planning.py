"""The planner, and what it reads from a running node."""

from collections.abc import Callable
from functools import partial

from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.common.planning.changes import Conditions
from everwrite.server.common.settings.effective_rules import ClusterState
from everwrite.server.common.settings.policies import configured_policies, stored_policies
from everwrite.server.control.config_sync.config_agent import ConfigAgent
from everwrite.server.control.planning.measuring import measure
from everwrite.server.control.planning.planner import Planner
from everwrite.server.control.residency.agent import ResidencyAgent
from everwrite.server.replication.protocol.identity.expulsions import expelled_stores
from everwrite.server.requests.homes.homes import Homes
from everwrite.server.requests.homes.regional_databases import RegionalDatabases
from everwrite.server.runtime.subsystems.core import Core

__all__ = ["assemble_planner"]


def assemble_planner(
    core: Core,
    configuration: ConfigAgent,
    homes: Homes,
    residency: ResidencyAgent,
    databases: RegionalDatabases,
    is_tunnelled: Callable[[str], bool],
) -> Planner:
    """Build the node's planner."""
    config, membership, topology = core.config, core.membership, Topology.parse(core.config.topology)
    configured = {prefix: each.name for prefix, each in configured_policies(config).items()}

    def state() -> ClusterState:
        regions = {config.region, *core.reachable()} - {*membership.left_out}
        expelled = {each.region for each in expelled_stores(core.store).values()} - regions
        policies = configured | {prefix: each.name for prefix, each in stored_policies(core.store).items()}
        return ClusterState(
            configuration.document.settings, sorted(regions), expelled, homes.current(), homes.drained(), policies
        )

    def conditions() -> Conditions:
        unreachable = [region for region, nodes in core.reachable().items() if not nodes] + [*membership.left_out]
        tunnelled = [*filter(is_tunnelled, core.reachable_members())]
        return Conditions(
            membership.residency.plan, residency.can_withdraw(), residency.stranded(), unreachable, topology,
            config.region, tunnelled, config.witness,
        )  # fmt: skip

    return Planner(
        config.region,
        state,
        conditions,
        lambda: configuration.document.version,
        partial(measure, databases, config.region),
    )
