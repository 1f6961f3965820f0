"""Detects that a store's directory was rolled back, or is in use twice. Sans-I/O.

A node keeps its origin only if all peers confirm that they have no more of it than its log. Otherwise it takes a new
one, so the writes that it makes after a rollback have dots of their own. Peers show the rollback by having more of the
store's earlier runs than its directory knows of. The node then notes that, and opens its store again: as an incarnation
above all earlier ones, which counts for no quorum until it has caught up. If a forgotten run had the same origin, that
open first renames the new one (origin_clashes.py).
See docs/internals/formats/identity.md.
"""

import math
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.errors import PeerError, ReadOnlyError, RolledBackError, StaleStoreError
from everwrite.replica.identity import PeerAnswers, renaming_name, rollback_name
from everwrite.replica.store import take_timestamp
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.protocol.effects import Effect, Fail
from everwrite.server.replication.protocol.identity.origin_clashes import new_origins, wanted_origins
from everwrite.server.replication.protocol.replicated_store import has_kept_log, rolled_back_origin
from everwrite.server.replication.protocol.reports import known_runs
from everwrite.server.replication.protocol.system_entries import RunEntry
from everwrite.server.replication.protocol.wire.messages import Hello, Message, Positions, Refetch, Refetched

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.receiver import Receiver
    from everwrite.server.replication.protocol.sender import Sender

__all__ = ["Confirmation", "OwnLog", "SoleProcesses", "check_folder"]

_PREFIX: Final = b"stale/"
REVIEW_SECONDS: Final = 1.0
# A process counts as running until it has missed so many heartbeats.
MISSED_HEARTBEATS: Final = 2.5
# In each map of a `RunEntry`.
NOTED_ORIGINS_MAX: Final = 256


class Confirmation:
    """The question that a node puts to each peer while it opens its store. The arguments are those of an `AskPeers`."""

    def __init__(self, origin: int, timestamp: int) -> None:
        self._request = Refetch(b"", b"", b"", b"", previous=(origin, timestamp))
        self._answers: list[Refetched] = []

    def exchange(self) -> Generator[Refetch, Message, str]:
        """Ask one peer: yields the request, and is sent the answer."""
        if isinstance(answer := (yield self._request), Refetched):
            self._answers.append(answer)
        return ""

    def result(self, peers: int) -> PeerAnswers:
        """What the answers so far show, if the node has this many peers."""
        # A node that knows no peer may have met some after the snapshot.
        is_complete = 0 < peers == sum(bool(answer.source) for answer in self._answers)
        return PeerAnswers(merge(*(answer.applied for answer in self._answers)), is_complete)


class SoleProcesses:
    """Admits one process of each peer at a time, since two would vote and acknowledge as one node.

    `rest_seconds(link)`: how much longer than usual a link may be silent.
    """

    def __init__(
        self, links: Mapping[int, Receiver | Sender], rest_seconds: Callable[[Receiver | Sender], float]
    ) -> None:
        self._links, self._rest_seconds = links, rest_seconds
        self._contested_at: dict[tuple[str, str], float] = {}  # by peer: when another process was first refused
        self._asked_with: dict[tuple[str, str], tuple[int, int]] = {}  # by peer: the last `Refetch.previous`

    def is_sole(self, name: tuple[str, str], previous: tuple[int, int]) -> bool:
        """Note the `Confirmation` of the node `name`. Returns False if another process may use the same directory."""
        hellos = (link.session.hello for link in self._links.values())
        is_connected = any(hello is not None and (hello.region, hello.node) == name for hello in hellos)
        # Each run begins with a write, so a repeated position may be that of a clone which starts at the same time.
        is_repeated, self._asked_with[name] = self._asked_with.get(name) == previous, previous
        return not (is_connected or is_repeated)

    def check(self, now: float, hello: Hello) -> None:
        """Raise `PeerError` while another process of the greeting node is heard."""
        name = hello.region, hello.node
        for link in self._links.values():
            other, settings = link.session.hello, link.settings
            if other is None or (other.region, other.node) != name or other.origin == hello.origin:
                continue
            # Until then, a lease that the other process has granted may be valid.
            seconds = max(settings.lease_duration, MISSED_HEARTBEATS * settings.heartbeat_interval)
            if now >= link.session.heard_at + seconds + self._rest_seconds(link):
                continue
            # A process whose machine has crashed leaves its links open, but silent.
            if link.session.heard_at < self._contested_at.setdefault(name, now) + seconds:
                raise PeerError(f"the previous process of {'/'.join(name)} may still be running", cause="replaced")
            raise PeerError(
                f"two processes run as {'/'.join(name)}: origin {other.origin:016x} is connected, so "
                f"{hello.origin:016x} is refused. If one uses a copy of the other's data directory, stop it",
                cause="duplicate_node",
            )
        self._contested_at.pop(name, None)


def check_folder(store: Database) -> None:
    """Raise `StaleStoreError` if the store is known to have reused an origin."""
    noted = store.system_get(_PREFIX + b"%012x" % store.store_id)
    if noted is not None:
        region, node, held = msgspec.msgpack.decode(noted, type=tuple[str, str, int])
        raise StaleStoreError(
            f"peer {region}/{node} holds updates of this node up to {held} that this node doesn't know: the data "
            "directory is an older copy of itself; keep it, and start with an empty one"
        )


class OwnLog:
    """Compares a store's own log with what others have of it. Create it before the node writes anything.

    `emit` takes the effect that ends the node. Invariant: all that this store's origin has written is up to `_held`,
    or newer than `_begun`.

    Attributes:
        closed_since: All runs from this origin on have stopped cleanly, apart from the present one.
    """

    def __init__(self, store: Database, database: Database | None, emit: Callable[[Effect], None]) -> None:
        self.store: Final = store
        self._emit = emit
        self._held = store.applied.get(store.origin, 0)
        self._begun = take_timestamp(database) if database is not None else 0
        self._rolled_back_origin = rolled_back_origin(store)
        self._review_at = -math.inf
        self._known_origins = {*store.applied, store.predecessor.origin}
        self._entry_name, last = b"run/%012x" % store.store_id, store.predecessor
        noted = store.system_get(self._entry_name) if last.has_peers else None
        entry = (
            RunEntry(last.origin, last.origin, {}) if noted is None else msgspec.msgpack.decode(noted, type=RunEntry)
        )
        self.closed_since = entry.closed_since if entry.origin == last.origin else last.origin
        if not last.clean or self.follows_rollback:
            self.closed_since = store.origin
        # The origins that no peer has been sent, each with a timestamp from before its first write.
        self._unsent = dict(sorted(entry.unsent.items())[-NOTED_ORIGINS_MAX:])
        # By earlier origin: no timestamp of it is newer, unless the directory was rolled back.
        self._ends = dict(sorted(entry.ends.items())[-NOTED_ORIGINS_MAX:])
        if last.has_peers and last.origin != store.origin:
            self._ends[last.origin] = last.timestamp_max
            self._unsent[store.origin] = self._begun
        self._is_noted, self._is_ending = not last.has_peers, False
        self._may_rename_sent = False

    def enable_renaming(self) -> None:
        """Rename also origins that peers hold. Release 0.6 would not follow, and count their writes twice."""
        self._may_rename_sent = True

    @property
    def begun(self) -> int:
        """A timestamp before the first write of this run's origin; 0 if that origin is older, or cannot clash."""
        return self._unsent.get(self.store.origin, 0)

    def unstable_runs(self) -> dict[int, int]:
        """`Hello.runs`. All members agree on the origin of a run that the horizon has reached."""
        runs = known_runs(self.store)
        horizon = self.store.horizon if runs else {}
        return {origin: begun for origin, begun in runs.items() if horizon.get(origin, 0) < begun}

    def note_run(self) -> None:
        """Write the `RunEntry` if it is outdated. On a full disk, `review` tries again."""
        if not self._is_noted:
            entry = RunEntry(self.store.origin, self.closed_since, self._unsent, self._ends)
            with suppress(ReadOnlyError):
                self.store.system_set(self._entry_name, msgspec.msgpack.encode(entry))
                self._is_noted = True

    @property
    def follows_rollback(self) -> bool:
        """Whether the previous run has found a rollback."""
        return 0 < self.store.predecessor.origin <= self._rolled_back_origin

    def is_rolled_back(self) -> bool:
        """Whether the previous run has found a rollback, or a peer has shown one during the open."""
        return self.follows_rollback or bool(self.store.predecessor.origin and self._unknown_origins({}))

    def check(self, peer: tuple[str, str], told: Hello | Positions) -> None:
        """Raise `PeerError`, and end the node, if the peer has updates of this store that its directory never had."""
        store = self.store
        if self._is_ending:
            raise PeerError("this node is starting again after a rollback", cause="rolled_back")
        self._check_clashes(told)
        held = told.applied.get(store.origin, 0)
        if held > max(store.last_timestamp, store.applied.get(store.origin, 0)) or self._held < held < self._begun:
            # Two runs share an origin, so their logs cannot be merged. After the next start that would not show.
            name = _PREFIX + b"%012x" % store.store_id
            store.system_set(name, msgspec.msgpack.encode([*peer, held]))
        try:
            check_folder(store)
        except StaleStoreError as error:
            self._emit(Fail(error))
            raise PeerError(str(error), cause="stale_store") from None
        self._check_earlier_runs(told.applied)
        if self._unsent:
            self._unsent, self._is_noted = {}, False
            self.note_run()

    def review(self, now: float) -> None:
        """As `check`, for updates that have arrived since the hellos. Call it periodically."""
        if now >= self._review_at:
            self._review_at = now + REVIEW_SECONDS
            self._check_earlier_runs(self.store.applied)
            self.note_run()

    def _check_clashes(self, told: Hello | Positions) -> None:
        """Restart to rename the runs, of any store, whose origins the peer knows otherwise."""
        store, runs = self.store, self._unsent
        version = told.version if isinstance(told, Hello) else None
        if self._may_rename_sent or (version is not None and version.release >= Release(0, 7)):
            runs = runs | known_runs(store)
        wanted = wanted_origins(runs, told.applied, told.runs)
        if wanted and (renaming := new_origins({*store.applied, store.origin}, wanted)):
            if own := [origin for origin in renaming.values() if origin >> 16 == store.store_id]:
                self._note_rollback(max(store.origin, *own))
            store.system_set(renaming_name(store.store_id), msgspec.msgpack.encode(renaming))
            self._restart(f"two runs took the origin {min(wanted):016x} after a rollback", "renames the later one")

    def _is_forgotten(self, origin: int, timestamp: int) -> bool:
        """Each run begins with a write, which only a rollback removes from a synced log, and notes the run before."""
        was_skipped = min(self._ends, default=origin) < origin and origin not in self._ends
        is_missing = origin not in self._known_origins and (was_skipped or has_kept_log(self.store, origin))
        return is_missing or timestamp > self._ends.get(origin, timestamp)

    def _unknown_origins(self, applied: Mapping[int, int]) -> list[int]:
        store, last = self.store, self.store.predecessor
        return [
            origin
            # A peer that has shown the rollback during the open may be gone by now.
            for origin, timestamp in (*applied.items(), *last.held)
            if origin >> 16 == store.store_id
            and origin != store.origin
            and origin > self._rolled_back_origin
            and ((origin, timestamp) > (last.origin, last.timestamp_max) or self._is_forgotten(origin, timestamp))
        ]

    def _check_earlier_runs(self, applied: Mapping[int, int]) -> None:
        if self.store.predecessor.origin and (unknown := self._unknown_origins(applied)):
            self._note_rollback(max(self.store.origin, *unknown))
            self._restart(
                "the data directory was rolled back or copied: peers have later writes of its store, with the origin "
                f"{max(unknown):016x}",
                "recovers them",
            )

    def _note_rollback(self, newest_origin: int) -> None:
        newest_origin = max(newest_origin, rolled_back_origin(self.store))
        self.store.system_set(rollback_name(self.store.store_id), msgspec.msgpack.encode(newest_origin))

    def _restart(self, reason: str, remedy: str) -> None:
        error = RolledBackError(f"{reason}. The node starts again, and {remedy}")
        self._is_ending = True
        self._emit(Fail(error))
        raise PeerError(str(error), cause="rolled_back")
