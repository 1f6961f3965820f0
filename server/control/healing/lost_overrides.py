"""Has a region override the writes that it has lost and other regions still have: the shell of remote_losses.py."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.clock import covers, merge
from everwrite.crdt.need import LateWrite
from everwrite.errors import StorageError, shown_key
from everwrite.replica.repair.exchange import contexts
from everwrite.server.commands.handlers.internal.overriding import Override
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import LOST_WRITES
from everwrite.server.requests.rpc.rpc import InTurn, Request, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.internal.loading import Words
    from everwrite.server.replication.leadership.remote_losses import RemoteLosses
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["LostOverrides"]

logger = logging.getLogger("everwrite.healing")

REQUEST_KEYS: Final = 200
ASK_SECONDS: Final = 15.0
RETRY_SECONDS: Final = 0.5
# A log that stands still for this long may be waiting for a held state.
STALL_SECONDS: Final = 2.0

# For each lost write, the writes of other regions to its key. An override would win over those that it has not seen.
_Rivals = dict[LateWrite, dict[int, int]]
_REQUEST: Final = msgspec.msgpack.Decoder(list[tuple[LateWrite, dict[int, int]]])


@dataclass(eq=False)
class LostOverrides:
    """Both sides of the request `LOST_WRITES`.

    `regions()` gives the nodes of each other region that answer it. `run_commands` runs commands at their leaders.
    """

    store: Database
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
                    try:
                        await self._request(region)
                    except StorageError:
                        await trio.sleep(RETRY_SECONDS)  # for the repair of a damaged table
            found = trio.Event()
            self.losses.watchers.append(found.set)
            await found.wait()
            self.losses.watchers.remove(found.set)

    async def _request(self, region: str) -> None:
        writes = [*islice(self.losses.pending[region], REQUEST_KEYS)]
        sent = self._rivals(region, (write for write in writes if self.allows(region, write.key)))
        request = Request(self.remote.ask, LOST_WRITES, msgspec.msgpack.encode([*sent.items()]), bytes, ASK_SECONDS)
        if (await call_peers(request, InTurn(lambda: self.regions().get(region, ())))).first:
            self.losses.note_overridden(trio.current_time(), region, writes)
        else:
            await trio.sleep(RETRY_SECONDS)

    def _rivals(self, region: str, writes: Iterable[LateWrite]) -> _Rivals:
        theirs = {origin for origin, name in origin_names(self.store).items() if name[0] == region}
        return {
            write: {o: at for o, at in contexts(self.store, [write.key])[0].items() if o not in theirs}
            for write in writes
        }

    async def _serve(self, payload: bytes, _seconds: float) -> bytes:
        asked = dict(_REQUEST.decode(payload))
        # Keys that need no wait go first, because their rivals grow meanwhile.
        done = await self._override(asked)
        if rest := {write: rivals for write, rivals in asked.items() if write not in done}:
            await self._catch_up(merge(*rest.values()))
            done |= await self._override(rest)
        for write in asked:
            if failure := done.get(write, "a later write of another region has not arrived"):
                logger.error(
                    "lost writes to %s may merge: %s [event=lost_writes_merged]", shown_key(write.key), failure
                )
        return msgspec.msgpack.encode(None)

    async def _override(self, asked: _Rivals) -> dict[LateWrite, Exception | None]:
        """Override the writes whose rivals have arrived. Returns them, each with its error if it has failed."""
        done: dict[LateWrite, Exception | None] = {}
        # Each node of each other region may ask for the same keys.
        async with self._overriding:
            ready = [write for write, rivals in asked.items() if covers(self.store.applied, rivals)]
            while left := [write for write in ready if write not in done]:
                # As the cut, the rivals are checked again at the key's leader.
                steps = [
                    Override([each], asked[each], cursor=self._cursors.get(each, b""), announces=True) for each in left
                ]
                commands = [(b"EW.OVERRIDE", step.writes[0].key, msgspec.msgpack.encode(step)) for step in steps]
                for write, reply in zip(left, await self.run_commands(commands), strict=True):
                    self._cursors.pop(write, None)
                    if isinstance(reply, bytes):
                        self._cursors[write] = reply
                    else:
                        done[write] = reply if isinstance(reply, Exception) else None
        return done

    async def _catch_up(self, positions: Mapping[int, int]) -> None:
        """Wait for `positions`, for as long as the logs advance."""
        while behind := {o: held for o, at in positions.items() if (held := self.store.applied.get(o, 0)) < at}:
            if behind == self._stalled_at:
                return
            with trio.move_on_after(STALL_SECONDS):
                await self.arrivals.reach(positions)
            self._stalled_at = behind
