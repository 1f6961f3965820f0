"""What a node writes about itself into its own log stream: its name, and how far it has applied others.

Both are entries of the store's system namespace, so that they travel in log order with the data:
`origin/<16 hex digits>` names the region and node of an origin, `report/<12 hex digits of the store
id>` holds the durable applied vector. Stability is computed from these reports alone, because one
taken outside of the stream could overtake the changes that it covers.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.crdt.retirement import fold
from everwrite.crdt.stability import report_name
from everwrite.server.replication.protocol.system_entries import OriginEntry, ReportEntry

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.protocol import Identity

__all__ = [
    "Reporter",
    "announce_origin",
    "durable_vector",
    "former_stores",
    "has_run",
    "known_runs",
    "known_stores",
    "origin_names",
    "origin_register",
]


def origin_register(origin: int) -> bytes:
    """The name of the system register with an origin's `OriginEntry`."""
    return b"origin/%016x" % origin


def announce_origin(store: Database, identity: Identity, begun: int = 0) -> None:
    """Write the `OriginEntry` of this node's origin, once an origin and name."""
    name = origin_register(store.origin)
    if (old := store.system_get(name)) is not None:
        begun = msgspec.msgpack.decode(old, type=OriginEntry).begun
    value = msgspec.msgpack.encode(OriginEntry(identity.region, identity.node, begun))
    if old != value:
        store.system_set(name, value)


def durable_vector(store: Database, committed: Mapping[int, int]) -> dict[int, int]:
    """What the store holds durably. `committed` is its applied vector as of the caller's last commit."""
    # Under load an fsync is nearly always under way, and `durable_applied` lags by seconds.
    return merge(store.durable_applied, committed if store.durability == "always" else {})


def _origin_entries(store: Database) -> Iterator[tuple[int, OriginEntry]]:
    for name, value in store.system_items(b"origin/"):
        try:
            yield int(name.removeprefix(b"origin/"), 16), msgspec.msgpack.decode(value, type=OriginEntry)
        except ValueError:
            continue  # of a later release: the origin stays unnamed


def origin_names(store: Database) -> dict[int, tuple[str, str]]:
    """(region, node) of every origin that has announced itself."""
    return {origin: (entry.region, entry.node) for origin, entry in _origin_entries(store)}


def known_runs(store: Database) -> dict[int, int]:
    """The beginning of every origin that has announced one."""
    return {origin: entry.begun for origin, entry in _origin_entries(store) if entry.begun}


def known_stores(store: Database) -> list[int]:
    """The sorted ids of all stores that have announced themselves. Unrelated clusters have none in common."""
    return sorted({origin >> 16 for origin in origin_names(store)})


def former_stores(store: Database, identity: Identity) -> list[int]:
    """The ids of the other stores on which this node has run, newest first. A copy was made from the first."""
    own = [origin for origin, name in origin_names(store).items() if name == (identity.region, identity.node)]
    own.sort(key=lambda origin: store.applied.get(origin, 0), reverse=True)
    return [*dict.fromkeys(origin >> 16 for origin in own if origin >> 16 != store.store_id)]


def has_run(store: Database) -> bool:
    """Whether a node has run on this store. A restored or copied directory is a new store, on which none has."""
    return any(origin >> 16 == store.store_id for origin in origin_names(store))


def _claim(report: ReportEntry) -> object:
    return report.applied, report.folded, report.rings


class Reporter:
    """Decides when to write the report.

    A report follows changes to user keys and rings, and `report_clock`: one that followed any report would make two
    idle nodes answer each other for ever.

    A node whose earlier incarnations may have lost a tail stays silent until every configured peer has said how far it
    holds them and that much is back and durable; before that, its vector would let others collect what it has yet to
    relearn. Meanwhile it reports without the rings of the unheard regions, if it `may_omit` these for some keys.
    While any node waits for reports, they also name the `absent` nodes; see replicator/cleanup/absence.py.
    """

    def __init__(
        self,
        store: Database,
        interval: float,
        rings: Callable[[], dict[str, int]],
        *,
        may_omit: Callable[[set[str]], bool],
        absent: Callable[[], dict[str, int]],
    ) -> None:
        self.recovered = False
        self.paused = False  # what the vector covers isn't all here yet: see replicator/repair/bootstrap.py
        self.uncommitted = False  # it waits for a commit, which must not block the caller
        self.clock_ms = 0  # the wall clock in the newest report
        self.wanted_ms = 0  # the clock that this node asks the others to report
        self.others_ask = False  # the report of another node has a `wanted_ms`
        self._retired: Callable[[], Mapping[int, int]] = dict
        self._may_omit, self._absent = may_omit, absent
        self._unheard: set[str] | None = None  # the regions that its reports do not count for; None: it writes none
        self.routine_delay = 0.0  # seconds on top of `interval` for a report that nobody has asked for
        self._clock_owed = self._requested = False
        self._store = store
        self._interval = interval
        self._next_at = float("-inf")
        self._seen_changes = -1
        self._epochs = rings
        self._told_rings: dict[str, int] = {}
        self._owed: dict[int, int] | None = None

    def enable_folding(self, retired: Callable[[], Mapping[int, int]]) -> None:
        """Fold the origins of this retirement vector. Release 0.6 would take them for missing."""
        self._retired = retired

    def held_of_ours(self, applied: Mapping[int, int]) -> dict[int, int]:
        """The part of a peer's vector that concerns earlier incarnations of this store."""
        store = self._store
        return {
            origin: timestamp
            for origin, timestamp in applied.items()
            if origin >> 16 == store.store_id and origin != store.origin
        }

    def report_clock(self, wanted_ms: int | None = None) -> None:
        """Have the next report written even if nothing has changed; with `wanted_ms` it asks the others for theirs."""
        self._clock_owed = True
        if wanted_ms is not None:
            self.wanted_ms = wanted_ms

    def request_reports(self, now_ms: int, clocks_ms: Iterable[int]) -> bool:
        """Ask the others for new reports, unless the last request is still open. Returns whether it asked.

        `clocks_ms` are the clocks in the newest reports of the awaited members. With one request at a time, a member
        that is down does not cause a report every second.
        """
        # Nobody answers a request from before the clock was set back.
        if any(clock_ms < self.wanted_ms <= now_ms for clock_ms in clocks_ms):
            return False
        self.report_clock(wanted_ms=now_ms)
        return True

    def report_soon(self) -> None:
        """Report the applied vector, although no key has changed."""
        self._owed, self._requested = dict(self._store.applied), True

    def due_at(self) -> float | None:
        """When `tick` has something to do; None: not before something changes."""
        if self._unheard is None or self.paused:
            return None
        if self._clock_owed or self._requested or self._rings() != self._told_rings:
            return self._next_at
        owed = self._owed is not None or self._store.user_changes != self._seen_changes
        return self._next_at + self.routine_delay if owed else None

    def _rings(self) -> dict[str, int]:
        epochs = self._epochs()
        return {name: each for name, each in epochs.items() if name not in self._unheard} if self._unheard else epochs

    def check_recovered(self, told: Iterable[tuple[str, Mapping[int, int] | None]]) -> None:
        """Look whether reports may begin. `told`: each configured peer's region and `held_of_ours`, None if unheard."""
        if self.recovered:
            return
        durable = self._store.durable_applied
        unheard = {
            region
            for region, held in told
            if held is None or any(durable.get(origin, 0) < timestamp for origin, timestamp in held.items())
        }
        self.recovered = not unheard
        self._unheard = unheard if self.recovered or self._may_omit(unheard) else None

    def tick(self, now: float, committed: Mapping[int, int]) -> bool:
        """Write the report if it is due; True when something was written.

        `committed`: the applied vector as of the caller's last commit.
        """
        due = self.due_at()
        if due is None or due > now:
            return False
        self._next_at = now + self._interval
        store = self._store
        if store.user_changes != self._seen_changes:
            self._seen_changes = store.user_changes
            self._owed = dict(store.applied)
        durable, syncs = durable_vector(store, committed), store.durability == "always"
        name = report_name(store.store_id)
        old = store.system_get(name)
        unsynced = {origin: stamp for origin, stamp in store.applied.items() if stamp > durable.get(origin, 0)}
        absent = self._absent() if self.wanted_ms or self.others_ask else {}
        listed, folded = fold(durable, self._retired())
        report = ReportEntry(
            listed, self._rings(), unsynced, store.now_ms(), self.wanted_ms, absent or msgspec.UNSET,
            folded or msgspec.UNSET,
        )  # fmt: skip
        before = None if old is None else msgspec.msgpack.decode(old, type=ReportEntry)
        written = before is None or self._clock_owed or _claim(before) != _claim(report)
        if written:
            store.system_set(name, msgspec.msgpack.encode(report), wait=False)
            self.clock_ms, self._clock_owed = report.clock_ms, False
        self.uncommitted |= syncs and (written or bool(unsynced))
        self._told_rings, self._requested = report.rings, False
        # Only now: on a full disk the report is still owed.
        if self._owed is not None and all(durable.get(origin, 0) >= ts for origin, ts in self._owed.items()):
            self._owed = None
        return written
