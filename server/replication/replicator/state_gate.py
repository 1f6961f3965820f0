"""Keeps key states from getting ahead of the transactions that they contain. Sans-I/O.

A node that sends states outside the log adds their `Store.transaction_positions`. The receiver joins the states once it
has applied these positions, and requests backfills if they do not arrive.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.api.database import Database
from everwrite.crdt.tokens import lack_of
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Answer, Reconcile, Reconciling
from everwrite.server.replication.replicator.partial_copies import PartialCopies
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.repair.reconciliations import Reconciliations
from everwrite.server.replication.replicator.topology.backfills import Backfills
from everwrite.server.replication.replicator.topology.log_order import is_fetching

__all__ = ["StateGate"]

# How long an awaited log stands still until backfills are requested, and between such requests.
REQUEST_SECONDS: Final = 0.25
REPEAT_SECONDS: Final = 1.0
# How long until it counts as unavailable, so that states are the only source. Sharded regions cannot backfill.
UNAVAILABLE_SECONDS: Final = 15.0
UNAVAILABLE_SHARDED_SECONDS: Final = 0.75
# A stall is forgotten when nothing has waited for it this long.
FORGET_SECONDS: Final = 5.0
# A quorum read waits for a log of its own region that lags by less.
NEIGHBOUR_LAG_SECONDS_MAX: Final = 0.5

WithStates = Answer | Reconcile | Reconciling


@dataclass(slots=True)
class _Stall:
    position: int
    since: float
    request_at: float
    checked_at: float


class StateGate:
    """Tells when states may be joined, and defers the peer messages that carry some."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        region: Region,
        backfills: Backfills,
        reconciliations: Reconciliations,
        partial_copies: PartialCopies,
    ) -> None:
        self.enabled = False
        self.waivers = 0
        self._reconciliations, self._partial_copies = reconciliations, partial_copies
        self._store, self._membership, self._region, self._backfills = store, membership, region, backfills
        self._stalls: dict[int, _Stall] = {}
        self._requested_until: dict[int, float] = {}  # by origin
        # By link, and by the number of an `Answer`; a link has one reconciliation at a time.
        self._deferred: dict[tuple[Receiver | Sender, int | None], deque[WithStates]] = {}

    @property
    def steady(self) -> bool:
        """Whether no message is deferred."""
        return not self._deferred

    def admits(self, now: float, positions: Mapping[int, int]) -> bool:
        """Whether states with these transaction positions may be joined. Call it repeatedly until they may."""
        if not (self.enabled and (stalls := self._stalls_of(now, positions))):
            return True
        own = self._membership.identity.region
        far = [peer.receiver for peer in self._membership.peers if peer.receiver is not None and peer.region != own]
        for origin, stall in stalls.items():
            if any(is_fetching(link, origin) for link in far):
                stall.since = now
            if stall.request_at <= now:
                stall.request_at = now + REPEAT_SECONDS
                self._ask_peers({origin: positions[origin]}, remote_only=False)
        patience = UNAVAILABLE_SECONDS if self._membership.relays_logs else UNAVAILABLE_SHARDED_SECONDS
        unavailable = all(now - stall.since >= patience for stall in stalls.values())
        if unavailable:
            self.waivers += 1
            self._partial_copies.note_ahead(now, positions)
        return unavailable

    def request(self, now: float, positions: Mapping[int, int]) -> None:
        """Have these logs backfilled without waiting for them to stall, or renew their backfills."""
        self._requested_until = {origin: until for origin, until in self._requested_until.items() if until > now}
        wanted = {origin: at for origin, at in positions.items() if origin not in self._requested_until}
        self._requested_until |= dict.fromkeys(wanted, now + REPEAT_SECONDS)
        self._ask_peers(wanted, remote_only=False)

    def request_for_neighbour(self, positions: Mapping[int, int]) -> None:
        """Pass a local peer's request on to other regions, to which that peer may have no link."""
        applied = self._store.applied
        self._ask_peers({o: at for o, at in positions.items() if applied.get(o, 0) < at}, remote_only=True)

    def defer(self, now: float, link: Receiver | Sender, message: WithStates) -> bool:
        """Keep a message for `release` if it has to wait; returns whether it does."""
        key = link, message.number if isinstance(message, Answer) else None
        if not isinstance(message, Answer):
            self._deferred.pop(key, None)  # its conversation was given up
        if key not in self._deferred and self._is_ready(now, link, message):
            return False
        self._deferred.setdefault(key, deque()).append(message)
        return True

    def release(self, now: float) -> Iterator[tuple[Receiver | Sender, WithStates]]:
        """Yield the deferred messages that can be handled now. Their links may end in between."""
        for key, messages in list(self._deferred.items()):
            while key in self._deferred and self._is_ready(now, key[0], messages[0]):
                if len(messages) == 1:
                    del self._deferred[key]
                yield key[0], messages.popleft()

    def link_lost(self, link: Receiver | Sender) -> None:
        """Forget a connection's messages."""
        self._deferred = {key: messages for key, messages in self._deferred.items() if key[0] is not link}

    def _is_ready(self, now: float, link: Receiver | Sender, message: WithStates) -> bool:
        positions, applied = message.transactions, self._store.applied
        if lack_of(applied, positions) is None:
            return True
        if isinstance(message, Reconciling) and self._reconciliations.joins_ahead(message):
            return True
        if isinstance(message, Answer) and isinstance(link, Receiver):
            if not self._region.awaits(link, message):
                return True  # to be dropped
            if any(applied.get(origin, 0) < positions.get(origin, 0) for origin in self._prompt_neighbours(now)):
                return False
            names, own = origin_names(self._store), self._membership.identity.region
            positions = {o: at for o, at in positions.items() if o not in names or names[o][0] != own}
        return self.admits(now, positions)

    def _prompt_neighbours(self, now: float) -> Iterator[int]:
        """The origins of this region whose logs arrive promptly. No command may wait for a dead node or a backlog."""
        for peer in self._membership.members():
            link = peer.receiver
            if link is None or link.session.hello is None or not self._region.is_alive(now, peer):
                continue
            if link.lag_seconds() < NEIGHBOUR_LAG_SECONDS_MAX:
                yield link.session.hello.origin

    def _stalls_of(self, now: float, positions: Mapping[int, int]) -> dict[int, _Stall]:
        """The origins that this node lacks, each with the time since which its position is unchanged."""
        applied, found = self._store.applied, {}
        self._stalls = {
            origin: stall
            for origin, stall in self._stalls.items()
            if stall.position == applied.get(origin, 0) and now - stall.checked_at < FORGET_SECONDS
        }
        for origin, timestamp in positions.items():
            if (position := applied.get(origin, 0)) < timestamp and origin != self._store.origin:
                found[origin] = self._stalls.setdefault(origin, _Stall(position, now, now + REQUEST_SECONDS, now))
                found[origin].checked_at = now
        return found

    def _ask_peers(self, positions: Mapping[int, int], *, remote_only: bool) -> None:
        for peer in self._membership.peers:
            if peer.receiver is None or (remote_only and peer.region == self._membership.identity.region):
                continue
            # A restart would only delay the author's own stream.
            if wanted := {origin: at for origin, at in positions.items() if origin != peer.origin}:
                self._backfills.request(peer.receiver, wanted)
