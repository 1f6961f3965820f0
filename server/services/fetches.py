"""What sessions have seen and the logs don't bring soon: fetched of single keys, from a node that has it.

Whoever wrote it is asked first, and who is known to have its log as far; then more, less and less often: these, too,
have a log to follow. Reads that wait for the same share one fetch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.tokens import lack_of
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.peers.request_kinds import FETCH

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote

__all__ = ["Fetches"]

# How many nodes are asked at first, and how long after that the next ones are; each time twice as much.
NODES_FIRST: Final = 2
PAUSE_SECONDS: Final = 0.05
PAUSE_SECONDS_MAX: Final = 0.8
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


class Fetches:
    """See the module. `regions` gives the other ones with their nodes that can be reached.

    `holders`: the nodes that are known to have any of these positions, who has most first. `timeout_seconds`: how long
    one that is asked may take.
    """

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        remote: Remote,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        holders: Callable[[Mapping[int, int]], Iterable[str]],
        timeout_seconds: float,
    ) -> None:
        self._store = store
        self._coordination = coordination
        self._remote = remote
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
            self._nursery.start_soon(self._run, fetch, keys, lacking)
        fetch.waiting += 1
        try:
            await fetch.done.wait()
        finally:
            fetch.waiting -= 1
            if not fetch.waiting:
                del self._under_way[wanted]
                fetch.scope.cancel()

    async def _run(self, fetch: _Fetch, keys: Sequence[bytes], positions: dict[int, int]) -> None:
        payload = msgspec.msgpack.encode(_Asked(list(keys), positions, self._store.question(keys)))
        asked: set[str] = set()

        async def ask(node: str) -> None:
            outcome = await self._remote.ask(node, FETCH, payload, self._timeout_seconds)
            asked.remove(node)
            if outcome.data is not None and self._join(outcome.data):
                fetch.done.set()

        with fetch.scope:
            async with trio.open_nursery() as nursery:
                left: list[str] = []
                size, pause = NODES_FIRST, PAUSE_SECONDS
                while not fetch.done.is_set():
                    if not left:
                        left, size = self._nodes(keys, positions), NODES_FIRST
                    nodes, left, size = left[:size], left[size:], 2 * size
                    for node in nodes:
                        if node not in asked:
                            asked.add(node)
                            nursery.start_soon(ask, node)
                    with trio.move_on_after(pause):
                        await fetch.done.wait()
                    pause = min(2 * pause, PAUSE_SECONDS_MAX)
                nursery.cancel_scope.cancel()

    def _join(self, data: bytes) -> bool:
        try:
            self._store.join_states(msgspec.msgpack.decode(data, type=list[bytes]))
        except (EverwriteError, msgspec.MsgspecError):
            return False
        return True

    def _nodes(self, keys: Sequence[bytes], positions: Mapping[int, int]) -> list[str]:
        """Who may have something, the likeliest first; then who is near, and of the regions one after the other."""
        near = chain.from_iterable(map(self._coordination.coordinators_of, keys))
        far = chain.from_iterable(zip_longest(*self._regions().values()))
        able = dict.fromkeys(node for node in chain(near, far) if node not in (None, self._coordination.node))
        return list(dict.fromkeys([*(node for node in self._holders(positions) if node in able), *able]))

    async def _serve(self, payload: bytes, _seconds: float) -> bytes:
        """Tell what this node has of some keys, if it has applied all that a session has seen."""
        asked = msgspec.msgpack.decode(payload, type=_Asked)
        if not all(self._coordination.serves(key) for key in asked.keys) or lack_of(
            self._store.applied, asked.positions
        ):
            raise Unavailable("this node doesn't have it", required=1, alive=0)
        return msgspec.msgpack.encode(self._store.answer(asked.question))

    async def held_by(self, key: bytes, positions: Mapping[int, int]) -> dict[str, bool | None]:
        """Whether each other region has a write of a key; None: it can't be reached."""
        payload = msgspec.msgpack.encode(_Asked([key], dict(positions), b""))
        found: dict[str, bool | None] = {}

        async def look(region: str, nodes: Sequence[str]) -> None:
            found[region] = None
            for node in nodes:
                outcome = await self._remote.ask(node, FETCH, payload, HELD_SECONDS)
                found[region] = outcome.data is not None or (False if outcome.refused else found[region])
                if found[region]:
                    return

        async with trio.open_nursery() as nursery:
            for region, nodes in self._regions().items():
                nursery.start_soon(look, region, nodes)
        return dict(sorted(found.items()))
