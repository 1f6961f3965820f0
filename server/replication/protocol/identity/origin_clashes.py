"""Separates two runs of a store that have taken the same origin, as a start after a rollback can. Sans-I/O.

A run is identified by its store and the timestamp at which it began; its origin is a label. Every node that holds the
later run renames it. Renaming only raises origins and keeps their order, so all nodes converge on the highest label.

Invariant: a position in a run is 0 or above the run's beginning. A position in between belongs to an earlier run, and
nodes exchange no updates while they disagree about a label. See docs/internals/formats/identity.md.
"""

from collections.abc import Collection, Iterable, Mapping

from everwrite.crdt.clock import merge
from everwrite.errors import PeerError
from everwrite.replica.identity import start_slot
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["check_agreement", "new_origins", "wanted_origins"]


def wanted_origins(runs: Mapping[int, int], applied: Mapping[int, int], peer_runs: Mapping[int, int]) -> dict[int, int]:
    """The origins that must replace those of `runs`, given a peer's vector. Runs map origins to their beginnings."""
    labels = {(origin >> 16, begun): origin for origin, begun in peer_runs.items()}
    wanted = {}
    for origin, begun in runs.items():
        if (label := labels.get((origin >> 16, begun), 0)) > origin:
            wanted[origin] = label
        elif 0 < applied.get(origin, 0) < begun:
            # Holders of the run mostly choose alike, and then rename it only once.
            newest = max(other for other in applied if other >> 16 == origin >> 16)
            wanted[origin] = newest + 1 + start_slot(begun >> 16, "")
    return wanted


def new_origins(held: Collection[int], wanted: Mapping[int, int]) -> dict[int, int]:
    """A renaming of `held` that reaches the `wanted` origins, keeps the order and reuses none of `held`.

    It is empty if a store has too few incarnations left.
    """
    renaming, previous = {}, 0
    for origin in sorted(held):
        new = max(origin, previous + 1, wanted.get(origin, 0))
        while new != origin and new in held:
            new += 1
        if new >> 16 != origin >> 16:
            return {}
        if new != origin:
            renaming[origin] = new
        previous = new
    return renaming


def check_agreement(hello: Hello, peers: Iterable[Peer], held: Collection[int]) -> None:
    """Raise `PeerError` if the greeting node and a connected one would send different runs for a missing origin."""
    for peer in peers:
        link = peer.sender or peer.receiver
        if link is None or (other := link.session.hello) is None or not (hello.runs or other.runs):
            continue
        disputed = wanted_origins(hello.runs, merge(other.applied, peer.acked), other.runs)
        for origin in disputed | wanted_origins(other.runs, hello.applied, hello.runs):
            if origin not in held:
                raise PeerError(
                    f"{hello.region}/{hello.node} and {peer} disagree about the origin {origin:016x} after a rollback; "
                    "one of them renames it when they meet",
                    cause="rolled_back",
                )
