"""A change of the effective rules, whichever command asks for it."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.placement.residency import NO_PLAN, ResidencyPlan
from everwrite.server.common.settings.effective_rules import ClusterState, Home
from everwrite.server.common.settings.global_settings import Settings, changed, failover_in
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.common.settings.witness_settings import NO_WITNESS, witness_in

__all__ = ["VOTERS_MIN", "Change", "Conditions", "electors_of", "failover_obstacle", "moved_databases"]

VOTERS_MIN: Final = 3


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
        seal: Whether the late writes of the former homes are set aside, or merged. None: set aside if possible.
    """

    settings: Settings | None = None
    omitted: Collection[str] = ()
    instance: Instance | None = None
    homes: Mapping[bytes, Home] = {}
    drains: Mapping[str, str | None] = {}
    expel: str = ""
    force: bool = False
    seal: bool | None = None

    def moved_homes(self, state: ClusterState) -> dict[bytes, Home]:
        """The homes that it names, also in its settings."""
        settings = state.settings if self.settings is None else self.settings
        return {**moved_databases(state.homes or {}, state.settings, settings), **self.homes}

    def applied_to(self, state: ClusterState, now: Conditions) -> ClusterState:
        """The state after this change. `state` must have its `homes`."""
        assert state.homes is not None
        settings = state.settings if self.settings is None else self.settings
        moved, databases = self.moved_homes(state), {*map(database_prefix, range(DATABASES))}
        after = state._replace(
            settings=settings if self.instance is None else changed(settings, self.instance.changes()),
            regions=[each for each in state.regions if each != self.expel],
            expelled={*state.expelled, self.expel} - {""},
            drained={region: to for region, to in {**state.drained, **self.drains, self.expel: None}.items() if to},
        )
        could_elect, can_elect = (not failover_obstacle(electors_of(s, now), now.tunnelled) for s in (state, after))
        homes = {**state.homes, **moved}
        for prefix, home in homes.items():
            if home.region and home.automatic is not False and (prefix in moved or could_elect != can_elect):
                homes[prefix] = Home(home.region, can_elect or None)
        # In a database without a home, the homes of buckets apply again.
        return after._replace(homes={p: home for p, home in homes.items() if home.region or p not in databases})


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
            new = current.moved(region, None) if keeps_failover else Home("").moved(region, failover_in(after, number))
            moved[database_prefix(number)] = new
    return moved


def electors_of(state: ClusterState, now: Conditions) -> list[str]:
    """The regions, and any witness."""
    witness = witness_in(state.settings, now.witness)
    return [*state.regions, *([witness.region] if witness else ())]


def failover_obstacle(regions: Collection[str], tunnelled: Collection[str]) -> str:
    """Why these regions, with any witness, cannot elect a home; else empty. `tunnelled`: those behind Kafka."""
    if len(regions) < VOTERS_MIN:
        return (
            f"automatic failover needs at least {VOTERS_MIN} regions, so that a majority survives the loss of one; "
            f"there are only {', '.join(sorted(regions))}: add a witness, or choose manual failover"
        )
    return f"automatic failover needs direct links, but {min(tunnelled)} is reached through Kafka" if tunnelled else ""
