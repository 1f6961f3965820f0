"""A repair that an operator asks for: all that this node holds is compared at once with whoever else holds it.

Sans-I/O; bootstrap.py gives it its turn. It does what replicas do by themselves at intervals (anti_entropy.py), without
waiting for the time to come, and says what it has found. In a dry run nothing is changed on either side.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from everwrite.reconcile import EXAMPLES_MAX, Reconciled
from everwrite.server.peers.membership import Membership
from everwrite.server.peers.peer import Peer, called

__all__ = ["Repairs"]


@dataclass(slots=True)
class _Comparison:
    """With one other node: the partitions that are left, and what those that are done came to."""

    left: set[int]
    done: set[int] = field(default_factory=set)
    found: Reconciled = field(default_factory=Reconciled)
    why: set[str] = field(default_factory=set)


class Repairs:
    """The last repair, under way or over. `filled`: what this node has in full, kept up to date by whoever owns it."""

    def __init__(self, membership: Membership, filled: Collection[int]) -> None:
        self.dry_run = False
        self.thorough = False
        self.after: Mapping[int, int] = {}
        self._membership = membership
        self._own = membership.identity
        self._filled = filled
        self._number = 0
        self._comparisons: dict[str, _Comparison] = {}
        self._there_at_first: set[str] = set()
        # Regions of which no node is connected with this one.
        self._regions_left_out: tuple[str, ...] = ()

    def start(self, *, dry_run: bool = False, thorough: bool = False, after: Mapping[int, int] | None = None) -> bool:
        """Begin a repair; False when one is under way already.

        `thorough`: what was deleted is compared, too, for which each key is looked at. `after`: how far others have to
        have come first; then every replica that is connected is compared, in other regions, too.
        """
        if self.running:
            return False
        self._number += 1
        self.dry_run, self.thorough, self.after = dry_run, thorough, after or {}
        shares = self._shares(all_replicas=after is not None)
        self._comparisons = {name: _Comparison(partitions) for name, partitions in shares.items() if partitions}
        self._there_at_first = {called(self._own.region, peer) for peer in self._there()}
        known = {peer.region for peer in self._membership.peers if not peer.former} - {self._own.region}
        reached = {peer.region for peer in self._there()}
        self._regions_left_out = tuple(sorted(known - reached))
        return True

    @property
    def running(self) -> bool:
        """Whether something is left to compare with a node that is there."""
        if not self._comparisons:
            return False
        there = {called(self._own.region, peer) for peer in self._there()}
        return any(each.left and name in there for name, each in self._comparisons.items())

    @property
    def left(self) -> int:
        """How many partitions are yet to be compared, with all nodes together."""
        return sum(len(each.left) for each in self._comparisons.values())

    def due(self, name: str) -> set[int]:
        """What is yet to be compared with a node."""
        comparison = self._comparisons.get(name)
        if comparison is None:
            return set()
        # What has been handed off since then is others' to compare.
        comparison.left.intersection_update(self._filled)
        return comparison.left

    def compared(self, name: str, partitions: Collection[int], result: Reconciled) -> None:
        """Some partitions were compared with a node."""
        comparison = self._comparisons[name]
        comparison.left.difference_update(partitions)
        comparison.done |= set(partitions)
        comparison.found = comparison.found.plus(result)
        if result.keys:
            comparison.why.update(self._causes(name))

    def _causes(self, name: str) -> Iterator[str]:
        """What is known at the moment that explains differences from a node."""
        for peer in self._there():
            if called(self._own.region, peer) == name:
                if peer.sender is not None and peer.sender.resyncing:
                    yield "it is far behind, and gets whole states from here"
                elif peer.sender is not None and peer.sender.behind_since() is not None:
                    yield "changes were still on their way there"
                if peer.receiver is not None and peer.receiver.lag_seconds():
                    yield "its changes were still on their way here"
        for peer in self._membership.peers:
            if peer.receiver is None and (peer.dialling is not None or peer.redial_at is not None):
                yield f"{peer} can't be reached, and its last changes may have got to only one of the two"

    def result(self) -> tuple[Mapping[str, frozenset[int]], int] | None:
        """The partitions that were compared with each node (`region/node`), and how many keys differed; None while it
        goes on."""
        if self.running:
            return None
        own = self._own.region
        done = {name if "/" in name else f"{own}/{name}": frozenset(e.done) for name, e in self._comparisons.items()}
        return done, sum(each.found.keys for each in self._comparisons.values())

    def broken_off(self) -> frozenset[str]:
        """The regions of which a node was there at the beginning, and has gone before all was compared with it."""
        gone = [name for name, each in self._comparisons.items() if each.left and name in self._there_at_first]
        return frozenset(name.rpartition("/")[0] or self._own.region for name in gone)

    def status(self) -> dict[str, Any]:
        """What /v1/repair shows."""
        running = self.running
        nodes = {
            name: {
                "partitions": len(each.done),
                "partitions_left": len(each.left),
                "keys_differed": each.found.keys,
                "only_here": each.found.only_here,
                "only_there": each.found.only_there,
                "why": sorted(each.why),
                "taken": each.found.joined,
                "given": each.found.sent,
                "bytes": each.found.bytes_sent + each.found.bytes_received,
                "examples": [key.decode(errors="backslashreplace") for key in each.found.examples[:EXAMPLES_MAX]],
            }
            for name, each in sorted(self._comparisons.items())
        }
        return {
            "number": self._number,
            "state": "running" if running else "done" if self._number else "none",
            "dry_run": self.dry_run,
            "thorough": self.thorough,
            "equal": not running and not any(each.found.keys or each.left for each in self._comparisons.values()),
            "nodes": nodes,
            "regions_left_out": list(self._regions_left_out),
        }

    def _there(self) -> list[Peer]:
        """The nodes that can be asked."""
        peers = (peer for peer in self._membership.peers if peer.receiver is not None and peer.node is not None)
        return [peer for peer in peers if peer.receiver is not None and peer.receiver.session.hello is not None]

    def _shares(self, *, all_replicas: bool) -> dict[str, set[int]]:
        """What to compare with whom: with each node of the region all that both hold, and of each other region with
        one replica of each partition, or all that are there."""
        ring = self._membership.ring
        shares: dict[str, set[int]] = {}
        if ring is None:
            return shares
        covered: dict[str, set[int]] = {}
        for name in ring.data_nodes():
            if name != self._own.node:
                shares[name] = set(self._filled) & ring.holdings(name)
        for peer in sorted(self._there(), key=lambda peer: str(peer.node)):
            other = self._membership.ring_of(peer.region)
            if peer.region == self._own.region or other is None:
                continue
            done = covered.setdefault(peer.region, set())
            share = (set(self._filled) & other.holdings(str(peer.node))) - (set() if all_replicas else done)
            done |= share
            shares[called(self._own.region, peer)] = share
        return shares
