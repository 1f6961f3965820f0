"""Fetches single keys that a session has seen, when the logs do not bring them soon.

This node first asks the writer, and the nodes that are known to have its log that far. It then asks further nodes at
growing intervals, since those may lag too. Reads that wait for the same writes share one fetch.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.crdt.tokens import lack_of
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.common.util.spawning import map_concurrently, spawn
from everwrite.server.replication.protocol.wire.request_kinds import FETCH
from everwrite.server.requests.quorum.repair_waits import read_repaired
from everwrite.server.requests.rpc.region_calls import StatesReply
from everwrite.server.requests.rpc.rpc import InTurn, NextCalls, Replies, Request, call_peers, everybody
from everwrite.util.backoff import Backoff

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Fetches"]

# How many nodes are asked at first, and how long after that the next ones are; each time twice as much.
NODES_FIRST: Final = 2
BACKOFF: Final = Backoff(0.05, 0.8)
# For a region to say whether it has a write.
HELD_SECONDS: Final = 1.0


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To any node: who has applied these positions tells what it has of some keys beyond a question about them."""

    keys: list[bytes]
    positions: dict[int, int]
    question: bytes


@dataclass(slots=True, eq=False)
class _Fetch:
    """One that is under way, and how many wait for it."""

    waiting: int = 0
    done: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class _Waves:
    """The RPC strategy of a fetch: ever larger groups of `nodes()` at ever longer intervals, until one answers."""

    def __init__(self, nodes: Callable[[], list[str]]) -> None:
        self._nodes = nodes
        self._left: list[str] = []
        self._size, self._rounds, self._next_at = NODES_FIRST, 0, -math.inf

    def step(self, replies: Replies[Any], now: float) -> NextCalls | None:
        if replies.answers:
            return None
        if now < self._next_at:
            return NextCalls(wake_at=self._next_at)
        if not self._left:
            self._left, self._size = self._nodes(), NODES_FIRST
        nodes, self._left, self._size = self._left[: self._size], self._left[self._size :], 2 * self._size
        self._next_at, self._rounds = now + BACKOFF.delay(self._rounds), self._rounds + 1
        return NextCalls([node for node in nodes if node not in replies.pending], self._next_at)


class Fetches:
    """Fetches keys for sessions. `regions` gives the reachable nodes of other regions.

    `holders`: the nodes that are known to have any of these positions, who has most first. `timeout_seconds`: how long
    one that is asked may take. `check_owned` is that of `FenceGuard`, `allows` that of `Residency`, and `bars` that
    of `ResidencyGate`.
    """

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        remote: Remote,
        arrivals: Arrivals,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        holders: Callable[[Mapping[int, int]], Iterable[str]],
        timeout_seconds: float,
        check_owned: Callable[[list[bytes], float], Awaitable[object]],
        allows: Callable[[str, bytes], bool] = lambda _region, _key: True,
        bars: Callable[[Sequence[bytes]], bool] = lambda _keys: False,
    ) -> None:
        self._check_owned, self._allows, self.bars = check_owned, allows, bars
        self._store = store
        self._coordination = coordination
        self._remote = remote
        self._arrivals = arrivals
        self._regions = regions
        self._holders = holders
        self._timeout_seconds = timeout_seconds
        self._under_way: dict[tuple[tuple[bytes, ...], frozenset[tuple[int, int]]], _Fetch] = {}
        self._nursery: trio.Nursery | None = None
        remote.servers[FETCH] = self._serve

    async def run(self) -> None:
        """Fetch what is wanted, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await trio.sleep_forever()

    async def fetch(self, keys: Sequence[bytes], positions: Mapping[int, int]) -> None:
        """Return once the store has all of some keys that these positions cover."""
        assert self._nursery is not None, "run comes first"
        applied = self._store.applied
        # Of what is applied here the keys have it, so that whoever has the rest has enough.
        lacking = {origin: stamp for origin, stamp in positions.items() if applied.get(origin, 0) < stamp}
        wanted = tuple(keys), frozenset(lacking.items())
        fetch = self._under_way.get(wanted)
        if fetch is None:
            fetch = self._under_way[wanted] = _Fetch()
            spawn(self._nursery, self._run, fetch, keys, lacking)
        fetch.waiting += 1
        try:
            await fetch.done.wait()
        finally:
            fetch.waiting -= 1
            if not fetch.waiting:
                del self._under_way[wanted]
                fetch.scope.cancel()

    async def _run(self, fetch: _Fetch, keys: Sequence[bytes], positions: dict[int, int]) -> None:
        with fetch.scope:
            question = await read_repaired(partial(self._store.question, keys), math.inf)
            payload = msgspec.msgpack.encode(_Asked(list(keys), positions, question))
            request = Request(self._remote.ask, FETCH, payload, StatesReply.decode, self._timeout_seconds, self._join)
            await call_peers(request, _Waves(partial(self._nodes, keys, positions)))
            fetch.done.set()

    async def _join(self, reply: StatesReply, seconds: float) -> None:
        await self._arrivals.reach_transactions(reply.transactions, seconds)
        self._store.join_states(reply.states)

    async def fetch_ahead(self, keys: list[bytes], positions: dict[int, int], deadline: float) -> StatesReply | None:
        """Join the keys of a node that has these positions, without waiting for the logs of their transactions.

        None: no such node has answered.
        """
        with suppress(EverwriteError):
            payload = msgspec.msgpack.encode(_Asked(keys, positions, self._store.question(keys)))
            request = Request(self._remote.ask, FETCH, payload, StatesReply.decode)
            replies = await call_peers(request, InTurn(partial(self._nodes, keys, positions)), deadline)
            if (reply := replies.first) is not None:
                self._store.join_states(reply.states)
                return reply
        return None

    async def poll_regions(self, seconds: float) -> list[tuple[str, StatesReply]]:
        """The positions of each node in another region that answers, with its region."""
        regions = {node: region for region, nodes in self._regions().items() for node in nodes}
        payload = msgspec.msgpack.encode(_Asked([], {}, b""))
        request = Request(self._remote.ask, FETCH, payload, StatesReply.decode, seconds)
        replies = await call_peers(request, everybody(regions))
        return [(regions[node], reply) for node, reply in replies.answers.items()]

    def has_source(self, keys: Sequence[bytes], positions: Mapping[int, int]) -> bool:
        """Whether another region may store these keys, or a neighbour with some of these positions does."""
        near = self._coordination.coordinators_of(keys[0])
        return bool(self.regions_of(keys)) or any(node in near for node in self._holders(positions))

    def regions_of(self, keys: Sequence[bytes]) -> dict[str, Sequence[str]]:
        """The other regions that may store all of these keys, with their reachable nodes."""
        return {name: nodes for name, nodes in self._regions().items() if all(self._allows(name, key) for key in keys)}

    def _nodes(self, keys: Sequence[bytes], positions: Mapping[int, int]) -> list[str]:
        """Who may have something, the likeliest first; then who is near, and of the regions one after the other."""
        near = chain.from_iterable(map(self._coordination.coordinators_of, keys))
        far = chain.from_iterable(zip_longest(*self.regions_of(keys).values()))
        able = dict.fromkeys(node for node in chain(near, far) if node not in (None, self._coordination.node))
        return list(dict.fromkeys([*(node for node in self._holders(positions) if node in able), *able]))

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        """Tell what this node has of some keys, if it has applied all that a session has seen."""
        asked = msgspec.msgpack.decode(payload, type=_Asked)
        if (
            self.bars(asked.keys)
            or self._coordination.loading
            or not all(self._coordination.serves(key) for key in asked.keys)
            or lack_of(self._store.applied, asked.positions)
        ):
            raise Unavailable("this node doesn't have it", required=1, alive=0)
        if asked.question:
            await self._check_owned(asked.keys, seconds)
        store = self._store
        states, applied, newest = store.answer(asked.question), dict(store.applied), store.transaction_positions()
        last = {origin: newest.get(origin, 0) for origin in applied if origin >> 16 == store.store_id}
        return msgspec.msgpack.encode(StatesReply(states, store.transaction_positions(states), applied, last))

    async def held_by(self, key: bytes, positions: Mapping[int, int]) -> dict[str, bool | None]:
        """Whether each other region has a write of a key; None: it can't be reached."""
        payload = msgspec.msgpack.encode(_Asked([key], dict(positions), b""))

        async def look(region: str, nodes: Sequence[str]) -> tuple[str, bool | None]:
            request = Request(self._remote.ask, FETCH, payload, bytes, HELD_SECONDS)
            replies = await call_peers(request, InTurn(lambda: nodes))
            refused = any(failure.refused for failure in replies.failures.values())
            return region, bool(replies.answers) if replies.answers or refused else None

        return dict(sorted(await map_concurrently(lambda each: look(*each), self.regions_of([key]).items())))
