"""Tracks the regions whose transactions this node may show in part, because states are ahead of their log. Sans-I/O.

That is so during a resync, whose states arrive key by key, and afterwards until the log has brought what was written
meanwhile. It is also so after a pull, or a waiver of the `StateGate`, until the log reaches the states' transactions.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.api.database import Database
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import (
    OVERWRITTEN,
    Heartbeat,
    KeyState,
    Message,
    Resync,
    ResyncEnd,
)

__all__ = ["PartialCopies"]

# A log that is streaming normally follows its states within this time, which is not worth a change of health.
GRACE_SECONDS: Final = 0.5


@dataclass(slots=True)
class _Gap:
    """States have updates of an origin up to `timestamp`."""

    timestamp: int
    reported_from: float
    expires_at: float


@dataclass(slots=True)
class _Resync:
    ended_at: float | None = None
    newest: int | None = None  # the end of the sender's own log, by its first heartbeat after that


class PartialCopies:
    """The regions of which this node has a partial copy. Its own never is one: a leader orders its transactions."""

    def __init__(self, store: Database, membership: Membership, settings: ReplicationSettings) -> None:
        self._store, self._membership, self._settings = store, membership, settings
        # The lost tail of a log never arrives. Anti-entropy has brought its keys after this time.
        self._gap_seconds = 2 * settings.anti_entropy_interval
        self._resyncs: dict[Receiver, _Resync] = {}
        self._gaps: dict[int, _Gap] = {}  # by origin
        self.watchers: list[Callable[[Mapping[int, int] | None], None]] = []  # see `announce`

    def announce(self, positions: Mapping[int, int] | None = None) -> None:
        """Tell the `watchers` that states are joined ahead of these positions; None: a resync's, which are unknown."""
        for watcher in self.watchers:
            watcher(positions)

    def note_message(self, now: float, link: Receiver, message: Message) -> None:
        """Look at a message before its link takes it."""
        if type(message) is KeyState:
            self.note_ahead(now, message.transactions)
        elif type(message) is Resync:
            identity = link.session.identity
            # A sender that still has the log sends no transaction as states.
            if message.reason != OVERWRITTEN and identity:
                self.announce()
                if identity.region != self._membership.identity.region:
                    self._resyncs[link] = _Resync()
        elif (resync := self._resyncs.get(link)) is not None:
            if type(message) is ResyncEnd:
                resync.ended_at = now
            elif type(message) is Heartbeat and resync.ended_at is not None and resync.newest is None:
                resync.newest = message.newest

    def note_ahead(self, now: float, positions: Mapping[int, int]) -> None:
        """States with these `Store.transaction_positions` are joined without waiting for the logs."""
        applied = self._store.applied if positions else {}
        for origin, timestamp in positions.items():
            if (position := applied.get(origin, 0)) >= timestamp:
                continue
            if (gap := self._gaps.get(origin)) is None or gap.timestamp <= position:
                gap = self._gaps[origin] = _Gap(timestamp, now + GRACE_SECONDS, now)
            gap.timestamp, gap.expires_at = max(gap.timestamp, timestamp), now + self._gap_seconds
            self.announce({origin: timestamp})

    def link_lost(self, now: float, link: Receiver) -> None:
        """An unfinished resync counts until this node has the sender's updates, by whichever link."""
        if link in self._resyncs and (hello := link.session.hello) is not None:
            del self._resyncs[link]
            self.note_ahead(now - GRACE_SECONDS, {hello.origin: max(link.newest, hello.applied.get(hello.origin, 0))})

    def regions(self, now: float, of_region: Collection[str] = ()) -> tuple[str, ...]:
        """The regions of which this node has a partial copy, sorted.

        `of_region`: those that this region's nodes report. They count here too while a neighbour passes states on.
        """
        if not (self._resyncs or self._gaps or of_region):
            return ()
        self._resyncs = {link: each for link, each in self._resyncs.items() if not self._is_whole(now, link, each)}
        found = {link.session.identity.region for link in self._resyncs if link.session.identity is not None}
        near = (peer.receiver for peer in self._membership.peers if peer.region == self._membership.identity.region)
        if any(link is not None and link.resyncing for link in near):
            found.update(of_region)
        return tuple(sorted(found | self._regions_of_gaps(now)))

    def _is_whole(self, now: float, link: Receiver, resync: _Resync) -> bool:
        """Whether the logs have brought all that was written before a resync's end."""
        hello = link.session.hello
        if resync.ended_at is None or resync.newest is None or hello is None or link.session.state.in_resync:
            return False
        if self._store.applied.get(hello.origin, 0) < resync.newest:
            return False
        # The states also had other nodes' writes, which come over other links.
        links = [peer.receiver for peer in self._membership.peers if peer.receiver is not None]
        lag = max((each.lag_seconds() for each in links if each.session.hello is not None), default=0.0)
        return now - resync.ended_at > lag + self._settings.heartbeat_interval

    def _regions_of_gaps(self, now: float) -> set[str]:
        peers, applied = self._membership.peers, self._store.applied
        regions = {origin: region for origin, (region, _) in origin_names(self._store).items()} if self._gaps else {}
        regions |= {peer.origin: peer.region for peer in peers if peer.origin is not None}
        others = {peer.region for peer in peers} - {self._membership.identity.region, *self._membership.left_out}
        connected = {peer.region for peer in peers if peer.receiver is not None or peer.sender is not None}
        for origin, gap in list(self._gaps.items()):
            if regions.get(origin) not in connected:
                gap.expires_at = now + self._gap_seconds
            if applied.get(origin, 0) >= gap.timestamp or regions.get(origin) not in others or gap.expires_at <= now:
                del self._gaps[origin]
        return {regions[origin] for origin, gap in self._gaps.items() if gap.reported_from <= now}
