"""The commit gate, which holds back outgoing key states until the writes in them are committed.

A state that has left a node cannot be rolled back, since it merges into the receiver's own. So the store records the
uncommitted writes in each state that it encodes, and a message waits for all that were recorded while it was built.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.server.replication.leadership.ledger import Writes
from everwrite.server.replication.leadership.log_damage import LogDamage
from everwrite.server.replication.protocol.catchup.committed_states import HOLD_SECONDS, poll_delay
from everwrite.server.replication.protocol.effects import Effect, SendFrame
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.ring.membership import Link

__all__ = ["Awaited", "CommitGate"]


@dataclass(slots=True)
class Awaited:
    """The uncommitted writes for which a message waits."""

    # As (origin, timestamp, partitions). `CommitGate.outcome` removes those that are committed.
    writes: list[tuple[int, int, int]]
    # The store's number of rollbacks when they were read. After another rollback they may be void.
    rollbacks: int


@dataclass(slots=True)
class _Held:
    """Frames of the answer to an `Ask` that wait at the gate."""

    since: float  # the link is closed `HOLD_SECONDS` after this
    link: Link
    series: int  # the number of the `Ask`, whose frames leave in order
    awaited: Awaited
    frames: list[bytes]


class CommitGate:
    """Decides whether exported writes are committed, and queues the answers that wait for that.

    Args:
        refresh: Updates this node's own commit positions.
        ask: Requests the commit positions of some origins.
        wake: Has `release` called by a given time.
        close: Ends a link whose frames cannot be sent.
    """

    def __init__(
        self,
        writes: OrderedWrites,
        log_damage: LogDamage,
        emit: Callable[[Effect], None],
        *,
        refresh: Callable[[float], None],
        ask: Callable[[float, set[int]], None],
        wake: Callable[[float], None],
        close: Callable[[float, Link], None],
    ) -> None:
        # The writes that are not known to be committed or rolled back. `Tenures` keeps it equal to the store's view.
        self.uncommitted: list[Writes] = []
        self.log_damage = log_damage
        self.due_at = math.inf  # when `release` polls next; infinite while nothing is held
        self.refresh = refresh
        self._refreshed_at = -math.inf
        self._writes, self._emit, self._ask, self._wake, self._close = writes, emit, ask, wake, close
        self._exported: deque[tuple[float, Awaited]] = deque()  # exported writes with their times, oldest first
        self._held: list[_Held] = []  # oldest first
        self._interrupted: Link | None = None  # the last link that `may_interrupt` has allowed

    def refresh_once(self, now: float) -> None:
        """`refresh`, once for all links that flush in the same event."""
        if now != self._refreshed_at:
            self._refreshed_at = now
            self.refresh(now)

    def collect(self, now: float) -> None:
        """Take the exported writes that the store has recorded, and date them. Call it before every rollback."""
        if noted := self._writes.take_exported():
            writes = [(origin, timestamp, 1 << partition) for origin, timestamp, partition in noted]
            self._exported.append((now, Awaited(writes, self._writes.rollbacks)))
        while self._exported and (self._exported[0][0] < now - HOLD_SECONDS or self.outcome(self._exported[0][1])):
            self._exported.popleft()

    def exported(self, now: float, since: float) -> Awaited:
        """The uncommitted writes in the states that were encoded from the time `since` on."""
        self.collect(now)
        found = Awaited([], self._writes.rollbacks)
        for at, each in reversed(self._exported):
            if at < since:
                break
            if not self.outcome(each):
                found.writes += each.writes
                found.rollbacks = min(found.rollbacks, each.rollbacks)
        return found

    def upto(self, positions: Mapping[int, int], partitions: int) -> Awaited:
        """An `Awaited` for the writes to `partitions` up to these positions."""
        return Awaited([(origin, at, partitions) for origin, at in positions.items()], self._writes.rollbacks)

    def outcome(self, awaited: Awaited) -> bool | None:
        """True if the writes are committed, False if some may have been rolled back, None if that is still open."""
        if awaited.writes and awaited.rollbacks != self._writes.rollbacks:
            return False
        awaited.writes = [
            (origin, at, mask)
            for origin, at, mask in awaited.writes
            if any(each.origin == origin and each.after < at and each.partitions & mask for each in self.uncommitted)
        ]
        return None if awaited.writes else True

    def pursue(self, now: float, awaited: Awaited) -> bool | None:
        """As `outcome`, but it also asks for the commit positions that are missing."""
        if (outcome := self.outcome(awaited)) is None:
            self.refresh(now)
            if (outcome := self.outcome(awaited)) is None:
                self._ask(now, {origin for origin, _, _ in awaited.writes})
        return outcome

    def holds(self, now: float, link: Link, frames: list[bytes], series: int) -> bool:
        """Queue frames that were just built, unless they can be sent now. Returns whether they were queued."""
        awaited = self.exported(now, now)
        if self.pursue(now, awaited) and not any(each.link is link and each.series == series for each in self._held):
            return False
        self._held.append(_Held(now, link, series, awaited, frames))
        self.due_at = min(self.due_at, now + poll_delay(0))
        self._wake(self.due_at)
        return True

    def release(self, now: float) -> None:
        """Send the frames that are committed, and close the links that cannot go on."""
        due, waiting, failed = self.due_at <= now, [], []
        blocked: set[tuple[Link, int]] = set()
        for held in self._held:
            outcome = self.pursue(now, held.awaited) if due else self.outcome(held.awaited)
            if outcome and (held.link, held.series) not in blocked:
                for frame in held.frames:
                    self._emit(SendFrame(held.link.session.connection, frame, urgent=True, series=held.series))
                continue
            blocked.add((held.link, held.series))
            waiting.append(held)
            if (outcome is False or held.since + HOLD_SECONDS <= now) and held.link not in failed:
                failed.append(held.link)
        self._held = waiting
        for link in failed:
            self._close(now, link)
        if not self._held:
            self.due_at = math.inf
        elif due:
            self.due_at = now + poll_delay(now - self._held[-1].since)

    def may_interrupt(self, link: Link) -> bool:
        """Whether a link may stop its stream for the end of a resync. Links take turns, so that commits go on."""
        if self._interrupted is None or self._interrupted.session.state is not State.POSITIONING:
            self._interrupted = link
        return self._interrupted is link

    def link_lost(self, link: Link) -> None:
        """Drop the frames of a link that has ended."""
        if self._interrupted is link:
            self._interrupted = None
        self._held = [each for each in self._held if each.link is not link]
