"""When a node collects what deletes have left behind: who the members are, and whether their reports are about that.

Sans-I/O. The engine decides what is stable (`everwrite.crdt.stability`). It takes for granted that a report speaks for
all that its writer holds, and that nobody but the members has anything. So a report says by which rings it was written,
by none as long as its writer may lack something (see survey.py): one of before a node was given anything doesn't count.

A node that doesn't hold everything may be given a partition at any time. Who has it then may have forgotten a delete,
and what was written before its author knew of that delete must not come after it. So nothing is forgotten before
such nodes have applied every log as far as the reports that it was stable by.

While the horizon of all keys is overdue, the keys of residency rules get theirs from the members in their own regions.
"""

from collections.abc import Collection as Members
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from everwrite.api.database import Database
from everwrite.api.garbage_collection import collect_by, newest_reports
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.stability import (
    Stability,
    announcement_name,
    encode_announcement,
    report_name,
    scoped_announcement_name,
)
from everwrite.replica.receiving.fences import has_passed_fence
from everwrite.server.common.placement.residency import Phase, restricted_keys
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.catchup.saved_resyncs import SavedResyncs
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.reports import durable_vector, origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.replicator.cleanup.durable_reports import DurableReports
from everwrite.server.replication.replicator.cleanup.retired_origins import RetiredOrigins

__all__ = ["Collection"]

# With all members present, a write is stable sooner.
OVERDUE_INTERVALS: Final = 3


class _Group(NamedTuple):
    """The other member `stores` in the `regions` of some `keys` (None: all), whose horizon stays within `limit`."""

    regions: frozenset[str]
    stores: Members[int]
    keys: KeyFilter | None = None
    limit: Mapping[int, int] | None = None


@dataclass(frozen=True, slots=True)
class _Candidate:
    """What was stable by the rings of `epochs` and a residency `plan`, and the log positions of those reports."""

    epochs: Mapping[str, int]
    plan: int
    horizon: Mapping[int, int]
    positions: Mapping[int, int]


_Candidates = dict[frozenset[str], _Candidate]  # by the regions of a group


def _lower(vector: Mapping[int, int], limit: Mapping[int, int]) -> dict[int, int]:
    return {origin: min(at, limit[origin]) for origin, at in vector.items() if limit.get(origin)}


class _Rings(msgspec.Struct):
    """The part of a report that names the rings."""

    rings: dict[str, int] = {}


class Collection:
    """Raises the horizon, at most every `interval` seconds. It does nothing at a node without a database."""

    def __init__(
        self, store: Database, membership: Membership, peers: PeerTable, interval: float, resyncs: SavedResyncs
    ) -> None:
        self.retired = RetiredOrigins(store)
        self._resyncs = resyncs
        self._store = store
        self._membership = membership
        self._peers = peers
        self._interval = interval
        self._next_at = float("-inf")
        self._seen: tuple[Mapping[int, int], Mapping[int, int]] = {}, {}
        self._candidates: _Candidates = {}
        self._durable: Mapping[int, int] = {}
        self._reports: dict[frozenset[str], DurableReports] = {}  # by the regions of a group
        self._reports_for: tuple[Mapping[str, int], int] = {}, 0  # the epochs of the rings and of the residency plan
        # A raised horizon is in the log. Senders pass it after a commit, and report it as lag until then.
        self.uncommitted = False
        # A member reports by itself only after a change to its own keys. `Expiry` asks for the other reports.
        self.awaited: list[Members[int]] = []
        self._last_write: tuple[int, Mapping[int, int]] = -1, {}  # `user_changes`, and a vector that covers them
        self._unstable: tuple[float, Mapping[int, int]] | None = None  # when a write is overdue, and its vector
        self._raised = 0
        self._lacking = 0
        self._behind_ms = 0
        self._announcements: dict[bytes, bytes] = {}  # by the name of their system entry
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
        if not membership.vouches or {peer.region for peer in self._peers} - rings.keys():
            return {}
        if membership.database is not None and has_passed_fence(membership.database):
            return {}  # behind the horizon, a former owner's late writes could not be told apart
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

    def restricted_members(self) -> Iterator[tuple[frozenset[str], KeyFilter, list[int]]]:
        """The regions and keys of residency rules, with the `other_members` there if all of these have reported."""
        if not ((restricted := self._restricted()) and (epochs := self.epochs())):
            return
        members = self._members()
        for allowed, keys in restricted.items():
            stores = [store for place, store in members.items() if place[0] in allowed]
            if all(store is not None and self._counts(store, epochs, allowed) for store in stores):
                yield allowed, keys, [store for store in stores if store is not None and store != self._store.store_id]

    def has_keys_outside(self, regions: set[str]) -> bool:
        """Whether this region may store keys that none of these regions may."""
        return any(map(regions.isdisjoint, self._restricted()))

    def _restricted(self) -> Mapping[frozenset[str], KeyFilter]:
        residency = self._membership.residency
        # No other region gets them before this node has taken part in the next change.
        if not (residency.active and residency.plan.phase is Phase.DONE):
            return {}
        return restricted_keys(residency.plan.new, residency.region, frozenset(self._membership.rings()))

    def look_soon(self) -> None:
        """Make the next `tick` collect, whatever the interval."""
        self._next_at = float("-inf")

    def due_at(self) -> float | None:
        """When `tick` has something to do; None: never."""
        return self._next_at if self._membership.database is not None else None

    def tick(self, now: float, committed: Mapping[int, int]) -> None:
        """Collect, if it is due and anything has changed. Raises ReadOnlyError when the disk is full.

        `committed`: the applied vector as of the caller's last commit.
        """
        database = self._membership.database
        if database is None:
            return
        if now >= self._next_at:
            self._next_at = now + self._interval
            self._durable = durable_vector(self._store, committed)
            self._look(now, database)
        elif self._announced_by is self._membership.rings():
            return
        self._announce()

    def _announce(self) -> None:
        """Log the horizon ahead of the changes whose guards repeat it; see engine/replica/space/stable_guards.pxd."""
        self._announced_by = rings = self._membership.rings()
        # Only the stores of rings that are or were sharded, and those that follow them, read it.
        if any(ring.sharded or ring.epoch > 1 for ring in rings.values()):
            for name, announcement in self._announcements.items():
                if announcement != self._store.system_get(name):
                    self._store.system_set(name, announcement, wait=False)
                    self.uncommitted = True

    def _look(self, now: float, database: Database) -> None:
        if self._resyncs.waiting or any(peer.transfers.resync is not None for peer in self._peers):
            # Whole states are under way, and would have to be sent anew.
            return
        seen = dict(self._store.applied), self._durable
        epochs = self.epochs()
        if self._reports_for != (current := (epochs, self._membership.residency.plan.epoch)):
            self._reports, self._reports_for = {}, current
        if not epochs:
            # This node is one that keeps it where it is.
            self._lacking, self._seen = 1, ({}, {})
            return
        if seen == self._seen and not (self._candidates or self._unstable):
            return
        if self._last_write[0] != self._store.user_changes:
            self._last_write = self._store.user_changes, seen[0]
        before, candidates, self._candidates, self.awaited = database.key_horizons(), self._candidates, {}, []
        stable: Mapping[int, int] = {}
        if self._is_quiet():
            self._seen, stable = seen, self._collect_all(database, epochs, candidates)
        else:
            self._seen = {}, {}
        if self._is_overdue(now, merge(stable, before.common)):
            self._collect_restricted(database, epochs, candidates)
        if database.key_horizons() != before:
            self._raised += 1
            self.uncommitted = True

    def _is_quiet(self, regions: Members[str] = ()) -> bool:
        return not self._membership.anywhere_sharded or self._membership.quiet(regions)

    def _is_overdue(self, now: float, stable: Mapping[int, int]) -> bool:
        """Whether there are residency rules, and a write has waited too long to become stable in all regions."""
        if not self._restricted() or covers(stable, self._last_write[1]):
            self._unstable = None
        elif self._unstable is None or covers(stable, self._unstable[1]):
            self._unstable = now + OVERDUE_INTERVALS * self._interval, self._last_write[1]
        return self._unstable is not None and now >= self._unstable[0]

    def _collect_all(self, database: Database, epochs: Mapping[str, int], earlier: _Candidates) -> Mapping[int, int]:
        """Raise the horizon of all keys, and return what is stable."""
        members, own = self._members(), self._store.store_id
        counted = {store for store in members.values() if store is not None and self._counts(store, epochs)}
        self._lacking = len(members) - len(counted)
        if self._lacking:
            return {}
        stability = self._collect(database, _Group(frozenset(epochs), counted - {own}), epochs, earlier)
        if stability.horizon:
            self._announcements[announcement_name(own)] = encode_announcement({*counted, own}, stability.horizon)
        is_partial = self._membership.anywhere_sharded or self._membership.residency.plan.epoch > 0
        # A restarted member is silent until all others have reported its new incarnation, which changes no key.
        is_unstable = (is_partial or stability.silent) and not covers(stability.horizon, self._last_write[1])
        self.uncommitted |= self.retired.review(database)
        if is_unstable or self.retired.awaits({*counted, own}):
            self.awaited.append(counted)
        self._lacking = len(stability.silent)
        self._behind_ms = max(stability.behind_ms.values(), default=0)
        return stability.horizon

    def _collect_restricted(self, database: Database, epochs: Mapping[str, int], earlier: _Candidates) -> None:
        residency, own = self._membership.residency, self._store.store_id
        if residency.missing or (drained := residency.drained(map("/".join, self._members()))) is None:
            return
        # A placeholder of any other write may stand for a key that only an excluded region has.
        obeying, past = drained
        limit = merge(past, {origin: at for origin, at in self._store.applied.items() if origin >> 16 in obeying})
        announced = {}
        for regions, keys, stores in self.restricted_members():
            if not self._is_quiet(regions):
                continue
            members = {*stores, own}
            stable = self._collect(database, _Group(regions, stores, keys, limit), epochs, earlier).horizon
            written = {origin: at for origin, at in self._last_write[1].items() if origin >> 16 in members}
            if stores and not covers(stable, _lower(merge(written, past), self._store.applied)):
                self.awaited.append(stores)
            if stores and stable:
                announced[keys.encode()] = encode_announcement(members, stable)
        if announced:
            self._announcements[scoped_announcement_name(own)] = msgspec.msgpack.encode(announced)

    def _collect(self, database: Database, group: _Group, epochs: Mapping[str, int], earlier: _Candidates) -> Stability:
        others, before, upto = self._partial(group.regions), earlier.get(group.regions), group.limit
        if before is not None and (before.epochs, before.plan) != (epochs, self._membership.residency.plan.epoch):
            before = None
        waits = before is not None and not all(covers(each, before.positions) for each in others)
        if others:
            upto = {} if before is None or waits else before.horizon
        newest, kept = newest_reports(database, group.stores), self._reports.setdefault(group.regions, DurableReports())
        reports = kept.choose(newest, self._store.applied, self._durable)
        stability = collect_by(database, group.stores, reports, self._durable, wait=False, upto=upto, keys=group.keys)
        if group.limit is not None:
            stability = stability._replace(horizon=_lower(stability.horizon, group.limit))
        if before is not None and waits:
            self._candidates[group.regions] = before
        elif others and not (stability.silent or covers(merge(database.horizon, upto or {}), stability.horizon)):
            positions = {self._store.origin: self._store.applied.get(self._store.origin, 0)}
            positions |= {each.origin: each.timestamp for each in newest.values()}
            plan = self._membership.residency.plan.epoch
            self._candidates[group.regions] = _Candidate(epochs, plan, stability.horizon, positions)
        return stability

    def _partial(self, regions: Members[str]) -> list[Mapping[int, int]]:
        """How far the nodes have come that don't hold everything: of those that aren't in a ring, who is connected."""
        rings = self._membership.rings()
        return [
            {**peer.acked, peer.origin or 0: (1 << 64) - 1}
            for peer in self._peers
            if peer.region in regions
            and (ring := rings.get(peer.region)) is not None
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

    def _counts(self, store_id: int, epochs: Mapping[str, int], regions: Members[str] = ()) -> bool:
        """Whether a store's newest report was written by the rings of `epochs`; this node's own needs none.

        With `regions`, only their rings have to match. A region that is unknown here may be a further one of them.
        """
        if store_id == self._store.store_id:
            return True
        written = self._store.system_get(report_name(store_id))
        try:
            rings = msgspec.msgpack.decode(written or b"", type=_Rings).rings
        except msgspec.DecodeError:
            return False  # there is none, or it is of a later release
        return rings.keys() <= epochs.keys() and all(rings.get(each) == epochs[each] for each in regions or epochs)
