"""Regions, their nodes and their rings as settings of all regions, while `features.rings` is on. Sans-I/O.

A region decides on its ring itself: it has to replace a node also when it is cut off from the one that leads. So the
settings name the nodes of a ring together with an epoch of it. While the ring has that epoch and other nodes, the
settings are an order, which the region carries out by a compare-and-set on the epoch: once, however many nodes try, and
however old their settings are. Once the ring is beyond it the ring counts, and the leader records what it has become.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from everwrite.errors import ConfigError, translating
from everwrite.server.common.placement.plan import Change, changed_nodes, retarget
from everwrite.server.common.placement.ring import Ring, RingNode
from everwrite.server.common.settings.global_settings import NO_ADDRESS, Settings, Value, changed, nested

__all__ = ["due", "ordered", "recorded", "with_rings_of"]

SWITCH: Final = "features.rings"
Nodes = dict[str, RingNode]


def with_rings_of(settings: Settings, other: Settings) -> dict[str, Value]:
    """Settings with what other ones say of rings in place of what they say themselves."""
    kept = {path: value for path, value in settings.items() if path != SWITCH and _region_of(path) is None}
    return kept | {path: value for path, value in other.items() if path == SWITCH or _region_of(path) is not None}


def recorded(settings: Settings, rings: Mapping[str, Ring], expelled: Collection[str]) -> dict[str, Value]:
    """Settings that say what has become of these rings, by region; equal ones when that is nothing new."""
    if not settings.get(SWITCH):
        return dict(settings)
    found = {path: value for path, value in settings.items() if _region_of(path) not in expelled}
    for ring in rings.values():
        beyond = ring.epoch >= _epoch(found, ring) and not _is_for(found, ring)
        if beyond and _change(ring, _nodes(found, ring.region)) != Change():
            found = _written(found, ring, changed_nodes(ring, Change()))
    return found


def due(settings: Settings, ring: Ring) -> Change | None:
    """What a region has been ordered to do to its ring, and hasn't yet."""
    if not settings.get(SWITCH) or not _is_for(settings, ring):
        return None
    change = _change(ring, _nodes(settings, ring.region))
    return None if change == Change() else replace(change, epoch=ring.epoch)


def ordered(
    settings: Settings,
    changes: Mapping[str, Value | None],
    before: Settings,
    rings: Mapping[str, Ring],
    expelled: Collection[str],
) -> dict[str, Value]:
    """The settings that follow `before` when an operator wishes these, with `changes` (None: taken out).

    Regions that they don't name stay as they are. Raises ConfigError for what no ring can be changed to, or not now.
    """
    wished = changed(settings, changes)
    for path, value in wished.items():
        # So a file that was saved before the ring changed doesn't bring back the nodes of that time.
        if path.startswith("rings.") and value != before.get(path):
            raise ConfigError(
                f"{path} describes the region's ring, and is read-only; if it came from a file, the file is outdated: "
                "remove nodes and rings from it, or start from `everwrite config get`"
            )
    named = {region for path in wished if (region := _region_of(path)) is not None}
    edited = sorted(region for region in named if _nodes(wished, region) != _nodes(before, region))
    for path in wished.keys() - before.keys():
        if path.startswith("nodes.") and (address := f"{path.rpartition('.')[0]}.address") not in wished:
            raise ConfigError(f"{path}: there is no such node: set {SWITCH}=on to list them, or {address} to add it")
    found = {path: value for path, value in wished.items() if _region_of(path) is None}
    if edited and not (wished.get(SWITCH) and before.get(SWITCH)):
        raise ConfigError(
            f"the nodes of {edited[0]} can be changed here only once they are listed: set {SWITCH}=on first"
        )
    if not wished.get(SWITCH):
        return found
    found = recorded(with_rings_of(found, {**before, SWITCH: True}), rings, expelled)
    for region in edited:
        if region not in rings:
            raise ConfigError(
                f"nodes.{region}: there is no such region: there are {', '.join(sorted(rings))}; a new one is listed "
                "once a node of it has connected"
            )
        with translating(ValueError, ConfigError, f"invalid change to the nodes of {region}: "):
            found = _written(found, rings[region], _checked(rings[region], _nodes(wished, region), before))
            # A list from before this order may be of the same ring, and is out of date all the same.
            found[f"rings.{region}.digest"] = f"{rings[region].digest().hex()}+"
    return found


def _checked(ring: Ring, wanted: Nodes, before: Settings) -> tuple[RingNode, ...]:
    """The nodes that a ring would have. Raises ValueError that says why it can't."""
    listed = _nodes(before, ring.region)
    if ring.epoch < _epoch(before, ring):
        raise ValueError(f"its ring is older than the list: try again, or if it was rebuilt set {SWITCH} off and on")
    # An epoch that is passing would be over before the order gets there.
    if ring.target is not None or _change(ring, listed) != Change():
        raise ValueError("an earlier change is under way: wait until it ends, or use `everwrite ring apply` there")
    for name, node in wanted.items():
        if name not in listed and not node.address:
            raise ValueError(f"{name} is new, and needs the address at which the others reach it")
        if name in listed and node != replace(listed[name], weight=node.weight):
            raise ValueError(f"only the weight of {name} can change: replace it by a node with another name")
    nodes = changed_nodes(ring, _change(ring, wanted))
    retarget(ring, nodes)  # for what it refuses
    return nodes


def _change(ring: Ring, wanted: Nodes) -> Change:
    """What takes a ring to these nodes. One that comes while one of the same rack and roles goes takes its place."""
    there = {node.name: node for node in changed_nodes(ring, Change())}
    gone = [node for name, node in there.items() if name not in wanted]
    added, replaced, weights = [], [], []
    for name, node in wanted.items():
        old = there.get(name) or next(
            (each for each in gone if (each.rack, each.roles) == (node.rack, node.roles)), None
        )
        if old is None:
            added.append(node)
            continue
        if old.name != name:
            gone.remove(old)
            replaced.append((old.name, node))
        if old.weight != node.weight:
            weights.append((name, node.weight))
    return Change(tuple(added), tuple(node.name for node in gone), tuple(replaced), tuple(weights))


def _region_of(path: str) -> str | None:
    """Of whose ring a setting is; None: of none."""
    section, _, rest = path.partition(".")
    return rest.rpartition(".")[0].partition("/")[0] if section in ("nodes", "rings") else None


def _epoch(settings: Settings, ring: Ring) -> int:
    return int(settings.get(f"rings.{ring.region}.epoch", 0))


def _is_for(settings: Settings, ring: Ring) -> bool:
    """The epoch alone doesn't tell: a region that is built anew under its name counts from 1 again."""
    return str(settings.get(f"rings.{ring.region}.digest")).startswith(ring.digest().hex())


def _nodes(settings: Settings, region: str) -> Nodes:
    """Those that are listed, by name: what is left of one whose address was taken out doesn't count."""
    tables = nested({path: value for path, value in settings.items() if _region_of(path) == region})
    nodes = [
        RingNode(
            place.partition("/")[2], "" if node["address"] == NO_ADDRESS else node["address"], node.get("weight", 1.0),
            node.get("rack", ""), tuple(node.get("roles", "data").split("+")),
        )
        for place, node in tables.get("nodes", {}).items()
        if "address" in node
    ]  # fmt: skip
    return {node.name: node for node in nodes}


def _written(settings: Settings, ring: Ring, nodes: Iterable[RingNode]) -> dict[str, Value]:
    """Settings in which a ring, as of its epoch, has these nodes."""
    found = {path: value for path, value in settings.items() if _region_of(path) != ring.region}
    for name in ("epoch", "partitions", "replication_factor"):
        found[f"rings.{ring.region}.{name}"] = float(getattr(ring, name))
    found[f"rings.{ring.region}.digest"] = ring.digest().hex()
    for node in nodes:
        path = f"nodes.{ring.region}/{node.name}"
        found[f"{path}.address"] = node.address or NO_ADDRESS
        if node.weight != 1.0:
            found[f"{path}.weight"] = float(node.weight)
        if node.rack:
            found[f"{path}.rack"] = node.rack
        if node.roles != ("data",):
            found[f"{path}.roles"] = "+".join(node.roles)
    return found
