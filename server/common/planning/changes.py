"""A change of the effective rules, whichever command asks for it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.placement.residency import NO_PLAN, ResidencyPlan
from everwrite.server.common.settings.effective_rules import ClusterState, Home
from everwrite.server.common.settings.global_settings import Settings, changed
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.common.settings.witness_settings import NO_WITNESS

__all__ = ["Change", "Conditions", "moved_databases"]


class Change(NamedTuple):
    """What is to differ from the current state.

    Attributes:
        settings: All new settings; None if they stay.
        omitted: The paths that a complete set of settings removes by leaving them out.
        instance: An instance after its takeover or hand-back.
        homes: New homes, by stored prefix.
        drains: By region, its new stand-in, or None to end its drain.
        expel: A region that leaves the cluster.
        force: Skip the refusals that an operator may override.
        seal: The late writes of the former homes are set aside instead of merged.
    """

    settings: Settings | None = None
    omitted: Collection[str] = ()
    instance: Instance | None = None
    homes: Mapping[bytes, Home] = {}
    drains: Mapping[str, str | None] = {}
    expel: str = ""
    force: bool = False
    seal: bool = False

    def applied_to(self, state: ClusterState) -> ClusterState:
        """The state after this change. `state` must have its `homes`."""
        assert state.homes is not None
        settings = state.settings if self.settings is None else self.settings
        homes = {**state.homes, **moved_databases(state.homes, state.settings, settings), **self.homes}
        databases = {*map(database_prefix, range(DATABASES))}
        return state._replace(
            settings=settings if self.instance is None else changed(settings, self.instance.changes()),
            regions=[each for each in state.regions if each != self.expel],
            expelled={*state.expelled, self.expel} - {""},
            # In a database without a home, the homes of buckets apply again.
            homes={prefix: home for prefix, home in homes.items() if home.region or prefix not in databases},
            drained={region: to for region, to in {**state.drained, **self.drains, self.expel: None}.items() if to},
        )


class Conditions(NamedTuple):
    """What a node knows besides the effective rules.

    Attributes:
        residency: The current or last change of residency rules.
        can_withdraw: Whether that change can still be cancelled.
        stranded: The regions that keep last copies of keys which they may not store.
        topology: The node's own setting.
        region: The node's own.
        tunnelled: The regions that it reaches through Kafka.
        witness: The node's own setting.
    """

    residency: ResidencyPlan = NO_PLAN
    can_withdraw: bool = False
    stranded: Collection[str] = ()
    unreachable: Collection[str] = ()
    topology: Topology = MESH
    region: str = ""
    tunnelled: Collection[str] = ()
    witness: str = NO_WITNESS


def moved_databases(homes: Mapping[bytes, Home], before: Settings, after: Settings) -> dict[bytes, Home]:
    """The new homes of the databases whose `home` or `failover` differs between two versions of the settings."""
    moved = {}
    for number in range(1, DATABASES):
        home, failover = f"databases.{number}.home", f"databases.{number}.failover"
        if paths := [path for path in (home, failover) if before.get(path) != after.get(path)]:
            current = homes.get(database_prefix(number), Home(""))
            # The setting that stays must not undo a later move.
            region = str(after.get(home, "")) if home in paths or not current.region else current.region
            keeps_failover = failover not in paths and current.region and region
            automatic = current.automatic if keeps_failover else after.get(failover) == "automatic"
            moved[database_prefix(number)] = Home(region, automatic)
    return moved
