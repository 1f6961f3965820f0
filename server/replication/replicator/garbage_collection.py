"""When a node collects what deletes have left behind: who the members are, and whether their reports are about that.

Sans-I/O. The engine decides what is stable (`everwrite.crdt.stability`). It takes for granted that a report speaks for
all that its writer holds, and that nobody but the members has anything. So a report says by which rings it was written,
by none as long as its writer may lack something (see survey.py): one of before a node was given anything doesn't count.

A node that doesn't hold everything may be given a partition at any time. Who has it then may have forgotten a delete,
and what was written before its author knew of that delete must not come after it. So nothing is forgotten before
such nodes have applied every log as far as the reports that it was stable by.
"""

from __future__ import annotations

from collections.abc import Collection as Members
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.clock import covers
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.stability import Stability, announcement_name, encode_announcement, report_name
from everwrite.server.common.placement.residency import Phase, restricted_keys
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.membership import Membership
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore
from everwrite.server.replication.protocol.reports import origin_names

__all__ = ["Collection"]


@dataclass(frozen=True, slots=True)
class _Candidate:
    """What was stable by the rings of `epochs`, and how far logs had come in the reports that say so."""

    epochs: Mapping[str, int]
    horizon: Mapping[int, int]
    positions: Mapping[int, int]


class _Rings(msgspec.Struct):
    """Of a report, without its vectors."""

    rings: dict[str, int] = {}


class Collection:
    """See the module. It looks every `interval` seconds, and does nothing for a node without a database of its own."""

    def __init__(self, store: ReplicatedStore, membership: Membership, peers: PeerTable, interval: float) -> None:
        self._store = store
        self._membership = membership
        self._peers = peers
        self._interval = interval
        self._next_at = float("-inf")
        self._seen: tuple[Mapping[int, int], Mapping[int, int]] = {}, {}
        self._candidate: _Candidate | None = None
        # A raised horizon is in the log. Senders pass it after a commit, and report it as lag until then.
        self.uncommitted = False
        # A member reports by itself only after a change to its own keys. `Expiry` asks for the other reports.
        self.wants_reports = False
        self._last_write: tuple[int, Mapping[int, int]] = -1, {}  # `user_changes`, and a vector that covers them
        self._raised = 0
        self._lacking = 0
        self._behind_ms = 0
        self._announcement = b""
        self._announced_by: Mapping[str, Ring] | None = None
        self._epochs_of: tuple[Mapping[str, Ring], dict[str, int]] = {}, {}

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        return {
            "collections": self._raised,
            "collection_lacking": self._lacking,
            "collection_behind_ms": self._behind_ms,
        }

    def epochs(self) -> dict[str, int]:
        """Of each region the ring that this node goes by; empty when its applied vector doesn't tell what it holds."""
        membership = self._membership
        rings = membership.rings()
        if not membership.vouches or membership.awaits_repair() or {peer.region for peer in self._peers} - rings.keys():
            return {}
        if membership.residency.own.undrained:
            return {}  # behind the horizon, keys that only this node has would pass for deleted
        if self._epochs_of[0] is not rings:
            self._epochs_of = rings, {region: ring.epoch for region, ring in rings.items()}
        return self._epochs_of[1]

    def other_members(self) -> set[int] | None:
        """The store ids of the other nodes that hold keys; None unless all have reported by the current rings."""
        epochs = self.epochs()
        stores = list(self._members().values())
        counted = {store for store in stores if store is not None and self._counts(store, epochs)}
        return counted - {self._store.store_id} if epochs and len(counted) == len(stores) else None

    def reporters(self) -> dict[str, int | None]:
        """The store id of each other node that holds keys, by REGION/NODE; None if its report does not count."""
        epochs = self.epochs()
        return {
            "/".join(place): store if epochs and store is not None and self._counts(store, epochs) else None
            for place, store in self._members().items()
            if store != self._store.store_id
        }

    def restricted_members(self) -> Iterator[tuple[KeyFilter, list[int]]]:
        """The keys of residency rules, with the `other_members` in their regions if all of these have reported."""
        residency = self._membership.residency
        # No other region serves them before this node has taken part in the next change.
        if not (residency.active and residency.plan.phase is Phase.DONE and self.epochs()):
            return
        reporters, regions = self.reporters(), frozenset(self._membership.rings())
        for allowed, keys in restricted_keys(residency.plan.new, residency.region, regions).items():
            stores = [store for node, store in reporters.items() if node.partition("/")[0] in allowed]
            if None not in stores:
                yield keys, [store for store in stores if store is not None]

    def look_soon(self) -> None:
        """Make the next `tick` collect, whatever the interval."""
        self._next_at = float("-inf")

    def due_at(self) -> float | None:
        """When `tick` has something to do; None: never."""
        return self._next_at if self._membership.database is not None else None

    def tick(self, now: float) -> None:
        """Collect, if it is due and anything has changed. Raises ReadOnlyError when the disk is full."""
        database = self._membership.database
        if database is None:
            return
        if now >= self._next_at:
            self._next_at = now + self._interval
            self._look(database)
        elif self._announced_by is self._membership.rings():
            return
        self._announce()

    def _announce(self) -> None:
        """Log the horizon ahead of the changes whose guards repeat it; see engine/replica/stable_guards.pxd."""
        self._announced_by = rings = self._membership.rings()
        # Only the stores of rings that are or were sharded, and those that follow them, read it.
        if self._announcement and any(ring.sharded or ring.epoch > 1 for ring in rings.values()):
            name = announcement_name(self._store.store_id)
            if self._announcement != self._store.system_get(name):
                self._store.system_set(name, self._announcement, wait=False)
                self.uncommitted = True

    def _look(self, database: Database) -> None:
        if any(peer.sender is not None and peer.sender.resyncing for peer in self._peers):
            # Whole states are under way, and would have to be sent anew.
            return
        seen = dict(self._store.applied), dict(self._store.durable_applied)
        epochs = self.epochs()
        if not epochs:
            # This node is one that keeps it where it is.
            self._lacking, self._seen = 1, ({}, {})
            return
        if seen == self._seen and self._candidate is None:
            return
        if self._membership.anywhere_sharded and not self._membership.quiet():
            return
        self._seen = seen
        members = self._members()
        counted = {store for store in members.values() if store is not None and self._counts(store, epochs)}
        self._lacking = len(members) - len(counted)
        if self._lacking:
            return
        before = database.horizon
        stability = self._collect(database, counted, epochs)
        if stability.horizon:
            self._announcement = encode_announcement({*counted, self._store.store_id}, stability.horizon)
        if self._last_write[0] != self._store.user_changes:
            self._last_write = self._store.user_changes, seen[0]
        is_partial = self._membership.anywhere_sharded or self._membership.residency.plan.epoch > 0
        self.wants_reports = is_partial and not covers(stability.horizon, self._last_write[1])
        self._lacking = len(stability.silent)
        self._behind_ms = max(stability.behind_ms.values(), default=0)
        if database.horizon != before:
            self._raised += 1
            self.uncommitted = True

    def _collect(self, database: Database, counted: Members[int], epochs: Mapping[str, int]) -> Stability:
        others = self._partial()
        if not others:
            self._candidate = None
            return database.collect(counted, wait=False)
        before = self._candidate
        if before is not None and before.epochs == epochs and not all(covers(o, before.positions) for o in others):
            return database.collect(counted, wait=False, upto={})
        positions = {self._store.origin: self._store.applied.get(self._store.origin, 0)}
        for store in counted:
            written = database.system_write(report_name(store))
            if written is not None and store != self._store.store_id:
                positions[written[0]] = written[1]
        upto = before.horizon if before is not None and before.epochs == epochs else {}
        stability = database.collect(counted, wait=False, upto=upto)
        done = stability.silent or covers(database.horizon, stability.horizon)
        self._candidate = None if done else _Candidate(epochs, stability.horizon, positions)
        return stability

    def _partial(self) -> list[Mapping[int, int]]:
        """How far the nodes have come that don't hold everything: of those that aren't in a ring, who is connected."""
        rings = self._membership.rings()
        return [
            {**peer.acked, **(peer.sender.acked if peer.sender is not None else {}), peer.origin or 0: (1 << 64) - 1}
            for peer in self._peers
            if (ring := rings.get(peer.region)) is not None
            and (ring.sharded if peer.node in ring.data_nodes() else peer.sender is not None)
        ]

    def _members(self) -> dict[tuple[str, str], int | None]:
        """The nodes that store keys, by region and name, and the store id of each; None: nobody has told it."""
        own = self._membership.identity
        stores = {(peer.region, str(peer.node)): peer.origin >> 16 for peer in self._peers if peer.origin is not None}
        stores[own.region, own.node] = self._store.store_id
        places = [(region, name) for region, ring in self._membership.rings().items() for name in ring.data_nodes()]
        if not stores.keys() >= {*places}:
            # A node whose folder was lost has another store since.
            applied = self._store.applied
            named = sorted(origin_names(self._store).items(), key=lambda each: applied.get(each[0], 0))
            stores = {place: origin >> 16 for origin, place in named} | stores
        return {place: stores.get(place) for place in places}

    def _counts(self, store_id: int, epochs: Mapping[str, int]) -> bool:
        """Whether a store's newest report was written by the rings of `epochs`; this node's own needs none."""
        if store_id == self._store.store_id:
            return True
        written = self._store.system_get(report_name(store_id))
        try:
            return written is not None and msgspec.msgpack.decode(written, type=_Rings).rings == epochs
        except msgspec.DecodeError:
            return False  # of a later release
