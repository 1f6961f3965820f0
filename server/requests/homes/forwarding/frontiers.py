"""The two waits around a forwarded write: for what one region has, until the other has it too."""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import FRONTIER, REACH
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.rpc.rpc import RETRY_SECONDS, Outcome, Quorum, Threshold, call_peers, not_done

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Frontier", "RegionLogs"]

ANSWER_SECONDS: Final = 0.5


class Frontier(msgspec.Struct, array_like=True, frozen=True):
    """Log positions by origin.

    The logs of the `leaders` are awaited however long they take. The `others` may belong to dead nodes, so they are
    given up as in `Arrivals.reach_transactions`. If `relayed`, the leaders' logs have to come through a third region.
    """

    leaders: dict[int, int] = {}
    others: dict[int, int] = {}
    relayed: bool = False

    @property
    def positions(self) -> dict[int, int]:
        """All of them."""
        return self.others | self.leaders

    def beyond(self, held: Mapping[int, int]) -> Frontier:
        """The part that `held` does not cover."""
        leaders, others = (
            {origin: at for origin, at in each.items() if at > held.get(origin, 0)}
            for each in (self.leaders, self.others)
        )
        return Frontier(leaders, others, self.relayed)

    def after_failovers(self, later: Frontier) -> Frontier:
        """What stands for the same committed writes, given a `later` frontier of the same region."""
        # A deposed leader's last writes may never leave it. Those that are committed precede its successor's.
        return self if self.leaders.keys() <= later.leaders.keys() else later


_FRONTIER: Final = msgspec.msgpack.Decoder(Frontier)
_POSITIONS: Final = msgspec.msgpack.Decoder(dict[int, int])
# Whether the node has to be a leader, and the drain of the region.
_QUESTION: Final = msgspec.msgpack.Decoder(tuple[bool, Move | None])


class RegionLogs:
    """Asks this region's nodes about their logs, and answers them. `backfill`: see `StateGate.request`."""

    def __init__(
        self,
        store: Database,
        arrivals: Arrivals,
        coordination: Coordination,
        remote: Remote,
        homes: Homes,
        backfill: Callable[[Mapping[int, int]], object],
    ) -> None:
        self._backfill = backfill
        self._store, self._arrivals, self._coordination, self._remote = store, arrivals, coordination, remote
        self._homes, self._data_nodes = homes, partial(homes.data_nodes, homes.region)
        self._reached: dict[int, int] = {}  # a majority and the leaders of the time have had these
        self._turns = WeakValueDictionary[frozenset[int], trio.Lock]()  # by the origins that are awaited
        self._far: tuple[int, frozenset[int]] = 0, frozenset()  # other regions' origins, among so many
        remote.instant_servers[FRONTIER] = self._serve_frontier
        remote.servers[REACH] = self._serve_reach

    @property
    def origin(self) -> int:
        """That of this node's writes."""
        return self._store.origin

    def own(self) -> Frontier:
        """What this node has."""
        others, origin = dict(self._store.applied), self._store.origin
        return Frontier({origin: others.pop(origin, 0)}, others)

    def written_here(self, frontier: Frontier) -> Frontier:
        """The part of this region's frontier that its own nodes have written."""
        if self._far[0] != len(frontier.others):
            names = origin_names(self._store)
            far = frozenset(origin for origin, (region, _) in names.items() if region != self._homes.region)
            self._far = len(frontier.others) if frontier.others.keys() <= names.keys() else 0, far
        return Frontier(frontier.leaders, {o: at for o, at in frontier.others.items() if o not in self._far[1]})

    async def frontier(self, level: Level, deadline: float) -> Frontier | None:
        """Positions that cover all that this region has acknowledged at a level. None: its leaders do not answer."""
        while True:
            nodes, leased = self._readers(level), self._coordination.leadership.shown.leased
            found = [await self._frontier_of(node, leads=leased and level is not Level.ONE) for node in nodes]
            if len(answers := [each for each in found if each is not None]) == len(nodes) > 0:
                leaders = merge({}, *(each.leaders for each in answers))
                others = merge(self._store.applied, *(each.others for each in answers))
                return Frontier(leaders, {origin: at for origin, at in others.items() if origin not in leaders})
            if trio.current_time() + RETRY_SECONDS >= deadline:
                return None
            await trio.sleep(RETRY_SECONDS)

    async def _frontier_of(self, node: str, *, leads: bool) -> Frontier | None:
        if node == self._coordination.node:
            return None if leads and not self._leads() else self.own()
        question = msgspec.msgpack.encode((leads, self._homes.table.drain_of(self._homes.region)))
        data = (await self._remote.ask(node, FRONTIER, question, ANSWER_SECONDS)).data
        return None if data is None else _FRONTIER.decode(data)

    async def reach(self, frontier: Frontier, level: Level, deadline: float) -> bool:
        """Wait until reads at a level find these writes, also after a leader's failure. Returns whether they do."""
        if level is Level.ONE:
            return await self._confirm(frontier, level, deadline) is not None
        if not frontier.beyond(self._reached).positions:
            return True
        # One log batch usually brings what several callers wait for, so the first of them asks for all.
        turn = self._turns.setdefault(frozenset(frontier.positions), trio.Lock())
        with trio.move_on_at(deadline):
            async with turn:
                confirmed = await self._confirm(frontier.beyond(self._reached), level, deadline)
                self._reached = merge(self._reached, confirmed or {})
                return confirmed is not None
        return False

    async def _confirm(self, frontier: Frontier, level: Level, deadline: float) -> dict[int, int] | None:
        """How far the nodes that a level needs have the logs of a frontier, once they have reached it."""
        if not frontier.positions:
            return {}
        payload, own = msgspec.msgpack.encode(frontier), self._coordination.node

        def thresholds() -> list[Threshold]:
            readers, nodes = self._readers(level), self._data_nodes() or [own]
            majority = Threshold(nodes, quorum_of(len(nodes)) if level is not Level.ONE else 0)
            return [Threshold(readers, len(readers)), majority]

        async def send(node: str, seconds: float) -> dict[int, int] | Outcome:
            if node == own:
                return await self._arrive(frontier)
            outcome = await self._remote.ask(node, REACH, payload, seconds)
            return outcome if outcome.data is None else _POSITIONS.decode(outcome.data)

        quorum = Quorum(thresholds, retry=True)
        if not quorum.is_met(replies := await call_peers(send, quorum, deadline)):
            return None
        held = replies.answers.values()
        return {origin: min((each[origin] for each in held), default=0) for origin in frontier.positions}

    def _readers(self, level: Level) -> list[str]:
        """The reachable nodes that run the commands of this node's clients."""
        coordination, shown = self._coordination, self._coordination.leadership.shown
        nodes = self._data_nodes()
        own = [coordination.node] if coordination.node in nodes or not nodes else []
        if level is Level.ONE and own and coordination.holds_all_keys:
            return own
        living = coordination.living_neighbours()
        if level is Level.ONE or not shown.leased:
            return own + living
        return (own if shown.leading else []) + [node for node, _ in shown.leaders if node in living]

    def _leads(self) -> bool:
        shown = self._coordination.leadership.shown
        return bool(shown.leading) and trio.current_time() < shown.until

    async def _arrive(self, frontier: Frontier) -> dict[int, int]:
        """Wait until this node has reached a frontier. Returns how far it has each of those logs."""
        if frontier.relayed:
            self._backfill(frontier.leaders)
        await self._arrivals.reach_writes(frontier.leaders)
        await self._arrivals.reach_transactions(frontier.others, math.inf)
        applied = self._store.applied
        return {origin: max(at, applied.get(origin, 0)) for origin, at in frontier.positions.items()}

    def _serve_frontier(self, payload: bytes) -> bytes:
        leads, drain = _QUESTION.decode(payload)
        if drain is not None and drain != self._homes.table.drain_of(self._homes.region):
            # A leader that has not heard of the drain would go on writing beside the stand-in.
            self._homes.accept(drain)
        if leads and not self._leads():
            raise not_done("this node leads no partition")
        return msgspec.msgpack.encode(self.own())

    async def _serve_reach(self, payload: bytes, _seconds: float) -> bytes:
        return msgspec.msgpack.encode(await self._arrive(_FRONTIER.decode(payload)))
