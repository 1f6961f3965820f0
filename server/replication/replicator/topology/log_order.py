"""Holds back a stream whose next change overwrites or removes an update that another link has yet to bring. Sans-I/O.

That update may be part of a transaction, whose other keys would still show their old values. It usually arrives within
milliseconds. Otherwise the link's sender is asked for a backfill. If it refuses, the stream goes on without the update.
A stream also waits here for the repair of a damaged table.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from everwrite.api.database import Database
from everwrite.crdt.need import Damaged
from everwrite.server.replication.protocol.catchup.lookahead import Lookahead
from everwrite.server.replication.protocol.effects import Effect, Resume
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.wire.messages import Backfilling
from everwrite.server.replication.replicator.topology.backfills import Backfills

__all__ = ["LogOrder", "is_fetching"]

# How long a batch waits before a backfill is requested. Within a region, a quorum may be waiting for it.
LOCAL_WAIT_SECONDS: Final = 0.1
REMOTE_WAIT_SECONDS: Final = 0.5
# Without a backfill, another region's stream waits until the missing log has stood still for this long.
STALLED_SECONDS: Final = 2.0
# A waiver is renewed for as long as the missing log stands still.
WAIVER_SECONDS: Final = 5.0
REPAIR_POLL_SECONDS: Final = 0.1


def is_fetching(link: Receiver, origin: int) -> bool:
    """Whether an origin's log has arrived from its author, and only pauses while a key is pulled or joined."""
    hello = link.session.hello
    is_author = hello is not None and hello.origin == origin
    return is_author and link.session.state is State.PULLING and link.dependency is None


class _Waiver(NamedTuple):
    origin: int
    position: int
    until: float


@dataclass(slots=True)
class _Stream:
    """The waits of one link. Sets and dictionaries have store ids."""

    link: Receiver
    is_local: bool
    batch: tuple[int, int] | None = None  # identifies the batch that was blocked last
    request_at: float = math.inf
    progress: tuple[int, int] | None = None  # the missing origin, and this node's position in it
    progress_at: float = math.inf
    retry_at: float = math.inf  # after damage
    requested: set[int] = field(default_factory=set)
    refused: set[int] = field(default_factory=set)
    backfilled: frozenset[int] = frozenset()
    waivers: dict[int, _Waiver] = field(default_factory=dict)

    def update_waivers(self) -> None:
        if self.link.waived is not None:
            self.link.waived = self.backfilled.union(self.waivers)


class LogOrder:
    """Decides when blocked receivers go on. `note_changes` must follow `on_blocked`, and an awaited update."""

    def __init__(
        self,
        store: Database,
        database: Database | None,
        region: str,
        backfills: Backfills,
        emit: Callable[[Effect], None],
        on_blocked: Callable[[], None],
    ) -> None:
        self.waits = self.waivers = 0
        self._region = region
        self._database = database  # as for `Lookahead`; without it, links do not look ahead
        self._store, self._backfills, self._emit, self._on_blocked = store, backfills, emit, on_blocked
        self._streams: dict[int, _Stream] = {}
        self._active: dict[int, _Stream] = {}  # blocked, or with waivers that expire
        self._due_at = math.inf

    def next_time(self) -> float | None:
        """When `note_changes` is due; None: not before something happens."""
        return None if self._due_at == math.inf else self._due_at

    def add(self, link: Receiver, *, is_local: bool, ordered: bool) -> None:
        """Let a link wait for repairs from now on and, if it is `ordered`, for dependencies. Idempotent."""
        if link.session.connection not in self._streams:
            self._streams[link.session.connection] = _Stream(link, is_local)
        if ordered and link.waived is None:
            link.waived = frozenset()
        if ordered and self._database is not None and link.lookahead is None:
            link.lookahead = Lookahead(self._store, self._database, link, self._region, is_local=is_local)

    def link_lost(self, connection: int) -> None:
        """Forget a connection."""
        self._streams.pop(connection, None)
        self._active.pop(connection, None)

    def handle(self, link: Receiver, message: Backfilling) -> None:
        """Take a sender's list of backfills."""
        if (stream := self._streams.get(link.session.connection)) is None or link.waived is None:
            return
        if not stream.backfilled.issuperset(message.store_ids):
            link.supersede()
        stream.backfilled = frozenset(message.store_ids)
        stream.refused |= stream.requested.intersection(message.refused)
        stream.requested.difference_update(message.store_ids, message.refused)
        stream.update_waivers()

    def note_changes(self, now: float) -> None:
        """Resume the links that can go on, and request the backfills that are due."""
        self._due_at = math.inf
        for connection, stream in list(self._active.items()):
            self._expire_waivers(now, stream)
            if stream.link.dependency is not None and not self._is_blocked(now, stream):
                stream.link.unblock()
                self._emit(Resume(connection))
            stream.update_waivers()
            self._due_at = min([self._due_at, *(waiver.until for waiver in stream.waivers.values())])
            if stream.link.dependency is None and not stream.waivers:
                del self._active[connection]

    def _expire_waivers(self, now: float, stream: _Stream) -> None:
        for store in [store for store, waiver in stream.waivers.items() if waiver.until <= now]:
            waiver = stream.waivers.pop(store)
            if self._store.applied.get(waiver.origin, 0) == waiver.position:
                stream.waivers[store] = waiver._replace(until=now + WAIVER_SECONDS)

    def blocked(self, link: Receiver) -> None:
        """A link that was added has begun to wait for its `dependency`."""
        self.waits += 1
        self._active[link.session.connection] = self._streams[link.session.connection]
        self._on_blocked()

    def _is_blocked(self, now: float, stream: _Stream) -> bool:
        cause = stream.link.dependency
        if not isinstance(cause, Damaged):
            return cause is not None and self._must_wait(now, stream, *cause)
        waits = now < stream.retry_at
        stream.retry_at = min(stream.retry_at, now + REPAIR_POLL_SECONDS) if waits else math.inf
        self._due_at = min(self._due_at, stream.retry_at)
        return waits

    def _must_wait(self, now: float, stream: _Stream, origin: int, timestamp: int) -> bool:
        link, store, position = stream.link, origin >> 16, self._store.applied.get(origin, 0)
        if position >= timestamp:
            return False
        # Timed by batch: two logs that depend on each other at every change are faster to get as one stream.
        if stream.batch != (batch := (link.applied_sequence, link.relays)):
            stream.batch, stream.progress = batch, None
            stream.request_at = now + (LOCAL_WAIT_SECONDS if stream.is_local else REMOTE_WAIT_SECONDS)
            stream.refused.clear()
        fetches = any(is_fetching(each.link, origin) for each in self._streams.values() if not each.is_local)
        if stream.progress != (origin, position) or fetches:
            stream.progress, stream.progress_at = (origin, position), now
        if now < stream.request_at:
            self._due_at = min(self._due_at, stream.request_at)
            return True
        if store in stream.requested:
            return True
        if store not in stream.refused and self._backfills.request(link, {origin: timestamp}):
            stream.requested.add(store)
            return True
        if not stream.is_local and now < stream.progress_at + STALLED_SECONDS:
            self._due_at = min(self._due_at, stream.progress_at + STALLED_SECONDS)
            return True
        self.waivers += 1
        stream.waivers[store] = _Waiver(origin, position, now + WAIVER_SECONDS)
        return False
