"""Makes a node's applied vector trustworthy again after partitions arrived by fills instead of logs.

Sans-I/O; it feeds a queue of the scheduler. The vector passes over changes that streams skipped, and a fill guarantees
only the acknowledged ones. So once no region is rebalancing, the node reconciles its partitions thoroughly with every
other replica in every region. It then has every change below its vector that exists anywhere, and all changes of
retired origins, whose logs nobody sends any more. It fetches their system entries from every data node that is ahead.

A partition of which a fence has refused a state is compared again until that state is repaired.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from everwrite.api.database import Database
from everwrite.api.reconciled import Reconciled
from everwrite.errors import StorageError
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.replicator.repair.scheduler import (
    REPEAT_SECONDS,
    SYSTEM,
    Job,
    Queue,
    connected_peers,
    holdings_by_node,
)

__all__ = ["Survey"]


class Survey:
    """Compares this node with all replicas after its fills.

    `patched`: whether something was filled since the last survey. `claims`: once everybody was asked, what may be taken
    for applied. `patience`: seconds for which logs may yet bring what others have more. `entry_watchers` are called
    when system entries have arrived, without the others of their atomic groups.

    `is_overdue`: `patched` has lasted for `patience`, and no region is rebalancing.

    Invariant: `queue` and `_repeats` have what a node has yet to be asked about since the rings are as they are.
    """

    def __init__(self, store: Database, membership: Membership, patience: float) -> None:
        self.patched = self.is_overdue = False
        self.claims: Mapping[int, int] = {}
        self.entry_watchers: list[Callable[[], object]] = []
        self._store = store
        self._membership = membership
        self._patience = patience
        self._behind_since: float | None = None
        self._overdue_at = math.inf
        self._rings: Mapping[str, Ring] | None = None
        self.queue = Queue(self._eligible, self._compared)
        # By node, the partitions with refused states. They return to the queue once that has been empty for a while.
        self._repeats: dict[str, frozenset[int]] = {}
        self._repeat_at: float | None = None
        self._may_claim = True

    @property
    def left(self) -> int:
        """The partitions that are yet to be compared, summed over the peers."""
        return sum(self.queue.pending().values()) + sum(map(len, self._repeats.values()))

    def missing_tails(self) -> list[str]:
        """The nodes, as REGION/NODE, whose retired origins have writes that this node lacks and has to survey for."""
        if self._membership.relays_logs or not (self._membership.stores and (behind := self.left_behind())):
            return []
        names: dict[int, tuple[str, str]] = {}
        with suppress(StorageError):  # a failed store must still report
            names = origin_names(self._store)
        return sorted({"/".join(names[origin]) if origin in names else "an unknown node" for origin in behind})

    def look(self, now: float, *, restricted: bool, filled: bool) -> bool:
        """Begin, go on or give up, as the rings say; whether everybody was asked.

        `restricted`: streams have carried less than everything; `filled`: this node has what it holds by its ring, and
        nothing else.
        """
        membership, rings = self._membership, self._membership.rings()
        # Where each holds everything, neighbours relay what others have more.
        needed = self.patched or (restricted and not membership.anywhere_sharded)
        needed = needed or (not self._membership.relays_logs and self._lags(now))
        is_pending = self.patched and membership.stores
        self._overdue_at = min(self._overdue_at, now + self._patience) if is_pending else math.inf
        self.is_overdue = self._overdue_at <= now and all(ring.target is None for ring in rings.values())
        if not (needed and filled and membership.stores and membership.quiet()):
            self._rings = None
            self._begin_round({})
        elif not restricted and (neighbour := self._stand_in()) is not None:
            # It has asked all the others. The tails of retired origins are left to a later survey.
            self._rings, self.claims, self.queue.template = rings, {}, Job(thorough=True)
            self._begin_round({neighbour: membership.holdings()})
        elif self._rings != rings:
            due = {name: held & membership.holdings() for name, held in holdings_by_node(membership).items()}
            if not due.keys() <= connected_peers(membership).keys():
                # Who isn't connected may write as an origin that this node knows from others only.
                self._follow(due)
                return False
            self._rings, self.claims = rings, self.left_behind()
            since = {origin: self._store.applied.get(origin, 0) + 1 for origin in self.claims}
            for name, peer in connected_peers(membership).items():
                if name in due and any(peer.acked.get(origin, 0) >= at for origin, at in since.items()):
                    due[name] |= {SYSTEM}
            self.queue.template = Job(thorough=True, entries_since=since)
            self._begin_round(due)
        elif self._repeats and not self.queue:
            self._repeat(now)
        self._follow({*self.queue.pending(), *self._repeats})
        return self._rings is not None and not self.left

    def _stand_in(self) -> str | None:
        """A neighbour that has finished the backfill of a residency change, if this node's waits for a lost link."""
        membership = self._membership
        if not membership.residency.missing:
            return None
        connected = connected_peers(membership).keys()
        awaited = holdings_by_node(membership) if self._rings is None else self.queue.pending()
        if awaited.keys() <= connected:
            return None
        return min(membership.residency.backfilled_neighbours() & connected, default=None)

    def restart(self) -> None:
        """Ask everybody again, also if a survey is under way."""
        self.patched, self._rings = True, None

    def finish(self) -> None:
        """End a survey whose claims are stored. Tails that have appeared meanwhile need another one."""
        self.patched = self.is_overdue = False
        self._rings, self._behind_since, self._overdue_at = None, None, math.inf

    def _begin_round(self, due: Mapping[str, Iterable[int]]) -> None:
        self.queue.reset(due)
        self._repeats, self._repeat_at, self._may_claim = {}, None, True

    def _compared(self, name: str, partitions: frozenset[int], result: Reconciled) -> None:
        if SYSTEM in partitions and result.joined:
            for watcher in self.entry_watchers:
                watcher()
        if result.refused:
            self._repeats[name] = result.refused.union(self._repeats.get(name, ()))
            self._may_claim &= not result.unapplied

    def _repeat(self, now: float) -> None:
        if self._repeat_at is None:
            if self._may_claim and self.claims:
                # The repair may be waiting for these positions, as a part of its cut.
                self._store.claim(self.claims)
            self._repeat_at = now + REPEAT_SECONDS
        elif self._repeat_at <= now:
            self._begin_round(self._repeats)
            self.queue.retain(holdings_by_node(self._membership))  # a job may have begun under earlier rings

    def _eligible(self, _name: str) -> frozenset[int]:
        return self._membership.holdings() | {SYSTEM}

    def _follow(self, names: Iterable[str]) -> None:
        """Keep connections with these nodes, even if a neighbour relays their logs."""
        own = self._membership.identity.region
        places = (name.rpartition("/") for name in names)
        self._membership.unmet = frozenset((region or own, node) for region, _, node in places)

    def _lags(self, now: float) -> bool:
        if not self.left_behind():
            self._behind_since = None
            return False
        if self._behind_since is None:
            self._behind_since = now
        return self._behind_since + self._patience <= now

    def _is_gone(self, peer: Peer) -> bool:
        """Whether a peer is neither in its ring nor connected, like a removed node that has run once more."""
        ring = self._membership.ring_of(peer.region)
        return ring is not None and peer.node not in ring.nodes and peer.receiver is None and peer.sender is None

    def left_behind(self) -> dict[int, int]:
        """Of origins that nobody writes as any more, as far as is known: how much more than this node others have."""
        peers, applied = self._membership.peers, self._store.applied
        writing = {self._store.origin, *(peer.origin for peer in peers if not self._is_gone(peer))}
        more: dict[int, int] = {}
        for peer in peers:
            for origin, timestamp in peer.acked.items():
                if origin not in writing and timestamp > max(applied.get(origin, 0), more.get(origin, 0)):
                    more[origin] = timestamp
        return more
