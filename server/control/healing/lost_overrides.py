"""Has a region override the writes that it has lost and other regions still have: the shell of remote_losses.py."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.need import LateWrite
from everwrite.errors import shown_key
from everwrite.server.commands.handlers.overriding import Override
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.request_kinds import LOST_WRITES
from everwrite.server.requests.quorum.rpc import InTurn, Request, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.loading import Words
    from everwrite.server.replication.leadership.remote_losses import RemoteLosses
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.remote import Remote

__all__ = ["LostOverrides"]

logger = logging.getLogger("everwrite.healing")

REQUEST_KEYS: Final = 200
ASK_SECONDS: Final = 15.0
RETRY_SECONDS: Final = 0.5
# A log that stands still for this long may be waiting for a held state.
STALL_SECONDS: Final = 2.0


class _Lost(msgspec.Struct, array_like=True, frozen=True):
    """Lost `writes`, and the `positions` of the logs of the region that has them."""

    writes: list[LateWrite]
    positions: dict[int, int]


@dataclass(eq=False)
class LostOverrides:
    """Both sides of the request `LOST_WRITES`, at a node of `region`.

    `regions()` gives the nodes of each other region that answer it. `run_commands` runs commands at their leaders.
    """

    store: Database
    region: str
    losses: RemoteLosses
    remote: Remote
    arrivals: Arrivals
    regions: Callable[[], Mapping[str, Sequence[str]]]
    run_commands: Callable[[Iterable[Words]], Awaitable[list[object]]]
    allows: Callable[[str, bytes], bool] = lambda _region, _key: True  # see `Residency`
    _overriding: trio.Lock = field(default_factory=trio.Lock)
    _cursors: dict[LateWrite, bytes] = field(default_factory=dict)  # they outlast a request that times out
    _stalled_at: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.remote.servers[LOST_WRITES] = self._serve

    async def run(self) -> None:
        """Request overrides until cancelled."""
        while True:
            while self.losses.pending:
                for region in list(self.losses.pending):
                    await self._request(region)
            found = trio.Event()
            self.losses.found = found.set
            await found.wait()

    async def _request(self, region: str) -> None:
        writes, names = [*islice(self.losses.pending[region], REQUEST_KEYS)], origin_names(self.store)
        own = {origin: at for origin, at in self.store.applied.items() if names.get(origin, [""])[0] == self.region}
        sent = [write for write in writes if self.allows(region, write.key)]
        request = Request(self.remote.ask, LOST_WRITES, msgspec.msgpack.encode(_Lost(sent, own)), bytes, ASK_SECONDS)
        if (await call_peers(request, InTurn(lambda: self.regions().get(region, ())))).first:
            self.losses.note_overridden(trio.current_time(), region, writes)
        else:
            await trio.sleep(RETRY_SECONDS)

    async def _serve(self, payload: bytes, _seconds: float) -> bytes:
        asked = msgspec.msgpack.decode(payload, type=_Lost)
        await self._catch_up(asked.positions)
        # Each node of each other region may ask for the same keys.
        async with self._overriding:
            left = asked.writes
            while left:
                left = await self._override(left)
        return b"\1"

    async def _override(self, writes: list[LateWrite]) -> list[LateWrite]:
        """Run one step for each write. Returns those of large keys, which need more."""
        steps = [Override([each], {}, cursor=self._cursors.get(each, b"")) for each in writes]
        commands = [(b"EW.OVERRIDE", step.writes[0].key, msgspec.msgpack.encode(step)) for step in steps]
        for write, reply in zip(writes, await self.run_commands(commands), strict=True):
            self._cursors.pop(write, None)
            if isinstance(reply, bytes):
                self._cursors[write] = reply
            elif isinstance(reply, Exception):
                logger.error("lost writes to %s may merge: %s [event=lost_writes_merged]", shown_key(write.key), reply)
        return [each for each in writes if each in self._cursors]

    async def _catch_up(self, positions: Mapping[int, int]) -> None:
        """An override is a new write, which would win over the other region's writes that are still on their way."""
        while behind := {o: held for o, at in positions.items() if (held := self.store.applied.get(o, 0)) < at}:
            if behind == self._stalled_at:
                return
            with trio.move_on_after(STALL_SECONDS):
                await self.arrivals.reach(positions)
            self._stalled_at = behind
