"""One-off comparisons of all filled partitions with their other replicas, and their results. Sans-I/O.

`everwrite repair`, convergence proofs and the catch-up of a recovering node each have one, with its own queue at the
scheduler. A dry run changes nothing on either side.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from everwrite.api.reconciled import EXAMPLES_MAX, Reconciled
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.wire.messages import Reconciling
from everwrite.server.replication.replicator.repair.backlog_waits import BacklogWaits
from everwrite.server.replication.replicator.repair.scheduler import (
    Job,
    Queue,
    connected_peers,
    holdings_by_node,
)

__all__ = ["Repairs"]


@dataclass(slots=True)
class _Comparison:
    """The partitions that were compared with one node, and the results."""

    done: set[int] = field(default_factory=set)
    found: Reconciled = field(default_factory=Reconciled)
    why: set[str] = field(default_factory=set)


class Repairs:
    """The last repair, under way or over. `filled`: what this node has in full, kept up to date by whoever owns it.

    With `waits`, its jobs wait for the backlogs of logs and resyncs. Another region whose own backlog lasts for
    `lagging_seconds` is left out.
    """

    def __init__(
        self,
        membership: Membership,
        filled: Collection[int],
        waits: BacklogWaits | None = None,
        lagging_seconds: float = math.inf,
    ) -> None:
        # A partition that was handed off meanwhile is for its new replicas to compare.
        self.queue = Queue(lambda name: filled, self._compared, self._postpones)
        self._waits, self._lagging_seconds = waits, lagging_seconds
        self._membership = membership
        self._own = membership.identity
        self._filled = filled
        self._number = 0
        self._comparisons: dict[str, _Comparison] = {}
        self._there_at_first: set[str] = set()
        # Regions of which no node is connected with this one.
        self._regions_left_out: tuple[str, ...] = ()
        # Those that were dropped before they were compared in full.
        self.cut_short: set[str] = set()

    def start(self, *, dry_run: bool = False, thorough: bool = False, after: Mapping[int, int] | None = None) -> bool:
        """Begin a repair; False when one is under way already.

        `thorough`: what was deleted is compared, too, for which each key is looked at. `after`: how far others have to
        have come first; then every replica that is connected is compared, in other regions, too.
        """
        if self.running:
            return False
        self._number += 1
        self.queue.template = Job(after=after or {}, thorough=thorough, dry_run=dry_run)
        connected = connected_peers(self._membership)
        self.queue.reset(self._shares(connected, all_replicas=after is not None))
        self._comparisons = {name: _Comparison() for name in self.queue.pending()}
        self._there_at_first, self.cut_short = set(connected), set()
        known = {peer.region for peer in self._membership.peers if not peer.former} - {self._own.region}
        reached = {peer.region for peer in connected.values()}
        self._regions_left_out = tuple(sorted(known - reached))
        return True

    def cancel(self) -> None:
        """Drop what is left to compare. Its regions count as `cut_short`."""
        for region in {name.rpartition("/")[0] for name in self.queue.pending()}:
            self._leave_out(region)

    def rings_changed(self) -> None:
        """Compare the partitions that peers have handed off with their new replicas instead."""
        if not self.queue:
            return
        moved = self.queue.retain(holdings_by_node(self._membership))
        for name, share in self._shares(connected_peers(self._membership), all_replicas=True).items():
            region = name.rpartition("/")[0]
            for former, partitions in moved.items():
                if former.rpartition("/")[0] == region and share & partitions:
                    done = self._comparisons.setdefault(name, _Comparison()).done
                    self.queue.add(name, (share & partitions) - done)

    @property
    def running(self) -> bool:
        """Whether something is left to compare with a node that is there."""
        return bool(self.queue) and not self.queue.pending().keys().isdisjoint(connected_peers(self._membership))

    @property
    def left(self) -> int:
        """How many partitions are yet to be compared, with all nodes together."""
        return sum(self.queue.pending().values())

    @property
    def postponed(self) -> int:
        """How often a job has found a backlog that was still advancing."""
        return 0 if self._waits is None else self._waits.postponed

    def _postpones(self, now: float, name: str, link: Receiver, answer: Reconciling) -> bool:
        if self._waits is None or not self._waits.postpones(now, name, link, answer):
            return False
        if (region := name.rpartition("/")[0]) and now >= self._waits.lagging_since(name) + self._lagging_seconds:
            self._leave_out(region)
        return True

    def _leave_out(self, region: str) -> None:
        for name in self.queue.pending():
            if name.rpartition("/")[0] == region:
                self.queue.cancel(name)
                self.cut_short.add(region or self._own.region)
                if self._waits is not None:
                    self._waits.job_finished(name)

    def _compared(self, name: str, partitions: Collection[int], result: Reconciled) -> None:
        if self._waits is not None:
            self._waits.job_finished(name)
        if (comparison := self._comparisons.get(name)) is None:
            return  # the job began before its region was left out
        comparison.done |= set(partitions)
        comparison.found = comparison.found.plus(result)
        if result.keys:
            comparison.why.update(self._causes(name))

    def _causes(self, name: str) -> Iterator[str]:
        """What is known at the moment that explains differences from a node."""
        if (peer := connected_peers(self._membership).get(name)) is not None:
            if peer.sender is not None and peer.sender.resyncing:
                yield "it is far behind, and is in a full resync from this node"
            elif peer.sender is not None and peer.sender.behind_since() is not None:
                yield "changes were still on their way there"
            if peer.receiver is not None and peer.receiver.lag_seconds():
                yield "its changes were still on their way here"
        for peer in self._membership.peers:
            if peer.receiver is None and (peer.dialling is not None or peer.redial_at is not None):
                yield f"{peer} can't be reached, and its last changes may have reached only one of the two"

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
        gone = self.queue.pending().keys() & self._there_at_first
        return frozenset(name.rpartition("/")[0] or self._own.region for name in gone)

    def status(self) -> dict[str, Any]:
        """What /v1/repair shows."""
        running, left = self.running, self.queue.pending()
        nodes = {
            name: {
                "partitions": len(each.done),
                "partitions_left": left.get(name, 0),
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
            "dry_run": self.queue.template.dry_run,
            "thorough": self.queue.template.thorough,
            "equal": not left and not any(each.found.keys for each in self._comparisons.values()),
            "nodes": nodes,
            "regions_left_out": sorted({*self._regions_left_out, *self.cut_short}),
        }

    def _shares(self, connected: Collection[str], *, all_replicas: bool) -> dict[str, set[int]]:
        """The partitions to compare with each node: with every replica in this region, and with one connected replica
        in each other region, or with `all_replicas` that are connected."""
        shares: dict[str, set[int]] = {}
        covered: dict[str, set[int]] = {}
        for name, held in sorted(holdings_by_node(self._membership).items()):
            region, share = name.rpartition("/")[0], set(self._filled) & held
            if region and name not in connected:
                continue
            if region and not all_replicas:
                share -= covered.setdefault(region, set())
                covered[region] |= share
            shares[name] = share
        return shares
