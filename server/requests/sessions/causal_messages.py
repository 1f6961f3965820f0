"""Keeps pub/sub messages from reaching another region before the writes that preceded them.

Messages leave their region with its frontier, which covers all that it had acknowledged when they were published.
A node with subscribers holds them until reads in its own region find these writes.

Invariant: a node delivers each region's messages in the order of their arrival.
"""

from collections import deque
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.effects import PubSubReceived
from everwrite.server.replication.protocol.wire.messages import Preceding
from everwrite.server.requests.homes.forwarding.frontiers import Frontier
from everwrite.server.requests.pubsub.router import BACKLOG_BYTES, size_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.homes.forwarding.frontiers import RegionLogs
    from everwrite.server.requests.pubsub.service import PubSub
    from everwrite.server.requests.pubsub.topics import Publication

__all__ = ["CausalMessages"]

# Longer than an election.
FRONTIER_SECONDS: Final = 2.0
RECHECK_SECONDS: Final = 0.5
# A log that stands still for so long may never arrive, as when its leader has died.
STALL_SECONDS: Final = 5.0
# The memory of a held batch, apart from its messages.
BATCH_BYTES: Final = 1024


class _Held(NamedTuple):
    messages: list[Publication]
    frontier: Frontier
    arrived_at: float


class CausalMessages:
    """Sends this node's messages with a frontier, and holds those of other regions until their writes arrive."""

    def __init__(
        self,
        store: Database,
        region: str,
        pubsub: PubSub,
        logs: RegionLogs,
        is_enabled: Callable[[], bool],  # whether all nodes know frontiers
        is_resyncing: Callable[[str], object],  # whether a region's keys are arriving
    ) -> None:
        self._store, self._region, self._pubsub, self._logs = store, region, pubsub, logs
        self._is_enabled, self._is_resyncing = is_enabled, is_resyncing
        self._outgoing: list[tuple[int, list[Publication]]] = []
        self._outgoing_bytes = self._held_bytes = 0
        self._flushes = 0  # counts the times that `_outgoing` was sent early
        self._has_outgoing = trio.Event()
        self._held: dict[str, deque[_Held]] = {}  # by region; each has a task
        self._stalled: dict[int, int] = {}  # logs that are not awaited while they stay at these positions
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Send and release messages, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while True:
                await self._has_outgoing.wait()
                # The frontier covers only the messages that were published before it was asked for.
                self._has_outgoing, count, flushes = trio.Event(), len(self._outgoing), self._flushes
                frontier = await self._logs.frontier(Level.LOCAL_QUORUM, trio.current_time() + FRONTIER_SECONDS)
                if flushes == self._flushes:
                    self._send_first(count, frontier or self._logs.own())

    def send(self, tag: int, messages: list[Publication]) -> None:
        """As `PubSub.publish_abroad`, once the frontier is known."""
        if not (self._outgoing or self._is_enabled()):
            self._pubsub.publish_abroad(tag, messages)
            return
        self._outgoing.append((tag, messages))
        self._outgoing_bytes += size_of(messages)
        self._has_outgoing.set()
        if self._outgoing_bytes > BACKLOG_BYTES:
            self._flushes += 1
            self._send_first(len(self._outgoing), self._logs.own())

    def _send_first(self, count: int, frontier: Frontier) -> None:
        batches, self._outgoing = self._outgoing[:count], self._outgoing[count:]
        preceding = Preceding(self._region, frontier.leaders, frontier.others)
        for tag, run in groupby(batches, itemgetter(0)):
            messages = [message for _, batch in run for message in batch]
            self._outgoing_bytes -= size_of(messages)
            self._pubsub.publish_abroad(tag, messages, preceding)

    def received(self, effect: PubSubReceived) -> None:
        """Take an effect of the router."""
        router, preceding = self._pubsub.router, effect.preceding
        if preceding is None or self._nursery is None:
            self._pubsub.received(effect)
        elif messages := [each for each in effect.messages if router.own.receivers(each[0], each[1])]:
            if (queue := self._held.get(preceding.region)) is None:
                queue = self._held[preceding.region] = deque()
                spawn(self._nursery, self._release, preceding.region, queue)
            queue.append(_Held(messages, Frontier(preceding.leaders, preceding.others), trio.current_time()))
            self._held_bytes += size_of(messages) + BATCH_BYTES
            while self._held_bytes > BACKLOG_BYTES:
                # An early message does less harm than a lost one.
                self._deliver(max(self._held.values(), key=len).popleft())

    async def _release(self, region: str, queue: deque[_Held]) -> None:
        progress_at = trio.current_time()
        while queue:
            first, applied = queue[0], dict(self._store.applied)
            positions = first.frontier.after_failovers(queue[-1].frontier).positions
            # All count as `leaders`: giving up one of the `others` would report a partial copy.
            frontier = Frontier({o: at for o, at in positions.items() if self._stalled.get(o) != applied.get(o, 0)})
            reached = await self._logs.reach(frontier, Level.LOCAL_QUORUM, trio.current_time() + RECHECK_SECONDS)
            lacking, now = frontier.beyond(applied).positions, trio.current_time()
            advanced = any(self._store.applied.get(origin, 0) > applied.get(origin, 0) for origin in lacking)
            if reached or advanced or (lacking and self._is_resyncing(region)):
                progress_at = now
            if reached and queue and queue[0] is first:
                self._deliver(queue.popleft())
            while queue and max(progress_at, queue[0].arrived_at) + STALL_SECONDS <= now:
                self._stalled |= {origin: applied.get(origin, 0) for origin in lacking}
                self._deliver(queue.popleft())
        del self._held[region]

    def _deliver(self, held: _Held) -> None:
        self._held_bytes -= size_of(held.messages) + BATCH_BYTES
        self._pubsub.received(PubSubReceived(held.messages))
