"""What a change itself must satisfy: the regions that it names exist, and are in a state to take part."""

from collections.abc import Iterator

from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.common.planning.changes import Change, Conditions, electors_of, failover_obstacle
from everwrite.server.common.settings.effective_rules import ClusterState, Home
from everwrite.server.common.settings.global_settings import Value, regional_prefixes
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.common.settings.residency_settings import named_regions
from everwrite.server.common.settings.witness_settings import WITNESS_PATH, witness_in

__all__ = ["unmet_preconditions"]


def unmet_preconditions(before: ClusterState, after: ClusterState, change: Change, now: Conditions) -> Iterator[str]:
    """The reasons to refuse a change whatever rules it leads to, each with a way forward."""
    yield from _of_settings(before, after)
    yield from _of_witness(before, after, now)
    yield from _of_homes(before, change, now)
    for region, to in change.drains.items():
        yield from _of_drain(before, region, to, now)
    if (instance := change.instance) is not None and not instance.holder:
        former = instance_in(before.settings, instance.number, instance.region)
        # A paused instance must be able to resume.
        if instance.region in before.drained and former.holder and not former.moving:
            yield f"{instance.region} is drained: run `everwrite region restore {instance.region}` first"


def _of_settings(before: ClusterState, after: ClusterState) -> Iterator[str]:
    for path, value in after.settings.items():
        if value != before.settings.get(path):
            for region in sorted(_regions_named(path, value) - {*before.regions})[:1]:
                yield f"{path[:100]}: {_unknown(region, before)}; correct the setting, or remove it"
    former = regional_prefixes(before.settings)
    for prefix, keeper in regional_prefixes(after.settings).items():
        if former.get(prefix, keeper) != keeper:
            yield (
                f"buckets.{prefix.decode()}.keeper cannot change while the prefix is regional, because it determines "
                "where the keys are stored: make the prefix global first"
            )


def _of_witness(before: ClusterState, after: ClusterState, now: Conditions) -> Iterator[str]:
    if before.settings.get(WITNESS_PATH) == after.settings.get(WITNESS_PATH):
        return
    witness = witness_in(after.settings, now.witness)
    away = {*now.unreachable} & {*before.regions}
    if witness is not None and witness.region in (*before.regions, *before.expelled):
        yield f"{WITNESS_PATH}: {witness.region} is a data region, or was one: the witness needs a name of its own"
    elif away and witness_in(before.settings, now.witness) not in (None, witness):
        yield f"while {min(away)} is unreachable, the majority needs the present witness: wait for it, or expel it"


def _regions_named(path: str, value: Value) -> set[str]:
    if path == "replication.topology":
        return {*Topology.parse(str(value)).regions}
    if path.startswith("regions."):
        return {path.removeprefix("regions.").rpartition(".")[0]}
    if path.endswith((".keeper", ".home")):
        return {str(value)}
    return named_regions(path, value)


def _of_homes(before: ClusterState, change: Change, now: Conditions) -> Iterator[str]:
    former = before.homes or {}
    for prefix, home in change.moved_homes(before).items():
        is_named = prefix in change.homes
        if is_named and home.region and home.region not in before.regions:
            yield _unknown(home.region, before)
        # A forced move keeps the voters that the home has.
        elects = home.automatic and (not change.force if is_named else home != former.get(prefix))
        if elects and (obstacle := failover_obstacle(electors_of(before, now), now.tunnelled)):
            yield obstacle
    between_homes = all(home.region and former.get(prefix, Home("")).region for prefix, home in change.homes.items())
    if change.seal and not (change.force and between_homes):
        yield "only a forced move from one home to another can be sealed"


def _of_drain(before: ClusterState, region: str, to: str | None, now: Conditions) -> Iterator[str]:
    if region not in (*before.regions, *before.expelled):
        yield _unknown(region, before)
    elif to is None:
        return
    elif to not in before.regions:
        yield _unknown(to, before)
    elif to in before.drained:
        yield f"region {to} is drained: it writes nothing until `everwrite region restore {to}`"
    elif to == region or region in before.drained.values():
        yield f"{region} can't be drained to {to}: it takes the writes of another region"
    elif now.region in (region, to) and {region, to} & {*now.tunnelled}:
        yield f"a drain needs a direct link, but {region} reaches {to} through Kafka"


def _unknown(region: str, state: ClusterState) -> str:
    return f"there is no region {region[:100]}: the regions are {', '.join(sorted(state.regions))}"
