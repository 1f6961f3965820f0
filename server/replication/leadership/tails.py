"""Minority tails: the last writes below a cut, when only a minority of the replicas holds them.

No node relays a dead leader's log in a sharded region. If another replica was silent at the seal, a majority can lack
the last writes below the cut, so a new leader's quorum reads have to include a replica that has them.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.leadership.replica_sets import Members, ReplicaSets
from everwrite.server.replication.leadership.takeover import PositionReport, split_by_position
from everwrite.server.replication.protocol.wire.messages import Seal

__all__ = ["Tail", "minority_tails", "readers"]


class Tail(NamedTuple):
    """In `partitions` of the replica set `members`, only `holders` are known to have the end of a sealed log."""

    members: Members
    partitions: int
    holders: frozenset[str]


def minority_tails(
    sets: ReplicaSets,
    seals: Mapping[Seal, int],
    reports: Mapping[str, PositionReport],
    partitions: int,
    applied: Mapping[int, int],
    nodes: Mapping[int, str],
) -> list[Tail]:
    """The tails in `partitions` that this node, with its `applied` vector, lacks.

    `nodes`: the region's nodes by store id. Anti-entropy has spread the tail of a store that is not among them.
    """
    found = []
    for seal, sealed in seals.items():
        leader = nodes.get(seal.origin >> 16)
        if leader is None or seal.cut <= max(seal.start, applied.get(seal.origin, 0)):
            continue
        for members, group in sets.reads.items():
            silent = {node for node in members if node not in reports}
            for part in split_by_position(sealed & group & partitions, reports.values(), seal.origin):
                holders = {
                    node for node in {*members} - silent if reports[node].position(seal.origin, part) >= seal.cut
                }
                if not holders and silent == {leader}:
                    # Release 0.3 can have taken the cut from a key state, so that no prefix reaches it.
                    known = {node: reports[node].known or {} for node in {*members} - silent}
                    holders = {node for node, each in known.items() if each.get(seal.origin, 0) >= seal.cut}
                if (silent or holders) and len(holders | silent & {leader}) < quorum_of(len(members)):
                    found.append(Tail(members, part, frozenset(holders)))
    return found


def readers(
    tails: Iterable[Tail], replicas: Collection[str] | None, alive: Collection[str], answers: int
) -> Collection[str] | None:
    """Those of `replicas` (None: all) to ask, so that any `answers` of them include a holder of each tail.

    `alive`: the other nodes that can answer. The result is empty if no such choice exists.
    """
    needed = [tail.holders for tail in tails if replicas is None or set(tail.members) == set(replicas)]
    if not needed:
        return replicas
    able = sorted(node for node in alive if replicas is None or node in replicas)
    chosen: list[str] = []
    for holders in needed:
        if holders.isdisjoint(able):
            return ()
        if holders.isdisjoint(chosen):
            chosen.append(min(holders.intersection(able)))
    return () if len(chosen) > answers else [*chosen, *(node for node in able if node not in chosen)][:answers]
