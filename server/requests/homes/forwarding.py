"""Forwards writes to the home region of their keys, and shows the results in the client's region.

So the writes of one key are never concurrent. Reads stay local. The key's leader sends a write to a node of the home,
and joins the key's state from the reply, ahead of the log. Above ONE the client is answered once the leader and a
majority of the local replicas have that state, so that LOCAL_QUORUM reads see it.

During a move, writes wait and then go to the new home. A drained region forwards all writes to its stand-in.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.parts import states_by_key
from everwrite.crdt.tokens import positions_in
from everwrite.errors import ReadTimeout, Unavailable, WriteTimeout
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import HOME, MOVE_HOME, POSITIONS, SESSION
from everwrite.server.requests.homes.homes import MOVE_SECONDS, POSITIONS_DECODER, Homes, Moving, refused
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.quorum.write_waits import await_writes
from everwrite.server.requests.rpc.rpc import Request, Server, call_one, call_peers, everybody, seconds_until

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.global_quorum import GlobalQuorum
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["THERE_PART", "HomeForwarder", "not_shown"]

# Of the remaining time, the part that the home gets, so that its error arrives before the sender's timeout.
THERE_PART: Final = 0.9
# How long a forwarded write waits here for a move, before its sender tries another node.
ARRIVAL_SECONDS: Final = 0.25


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To a node of the region `home`: a request of kind `kind` that writes `keys`."""

    home: str
    keys: list[bytes]
    kind: int
    request: bytes


class HomeForwarder:
    """Forwards by the table of `homes`, except to a region that is `tunnelled` through Kafka.

    `joined` is called after states were joined.
    """

    def __init__(
        self,
        store: Database,
        homes: Homes,
        arrivals: Arrivals,
        coordination: Coordination,
        remote: Remote,
        across: GlobalQuorum | None,
        *,
        joined: Callable[[], object],
        tunnelled: Callable[[str], bool],
    ) -> None:
        # By region, how many writes were sent there, in how many requests, and how many seconds they took altogether.
        self.writes: Counter[str] = Counter()
        self.round_trips: Counter[str] = Counter()
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.in_flight: Counter[str] = Counter()  # requests, by region
        self._stand_in_pause = 0, -math.inf  # until a drain or restore with this epoch, or this time
        self._stopped: tuple[int, dict[str, dict[int, int]]] = 0, {}  # the final `log_positions` of a drain, by node
        self._store, self._homes, self._table, self._region = store, homes, homes.table, homes.region
        self._arrivals, self._coordination, self._remote, self._across = arrivals, coordination, remote, across
        self._joined, self._tunnelled = joined, tunnelled

    def pause_stand_in(self, until: Move, seconds: float) -> None:
        """Hold the writes for this region's stand-in until this move or a newer one applies, at most for `seconds`."""
        self._stand_in_pause = max(self._stand_in_pause, (until.epoch, trio.current_time() + seconds))

    def _is_paused(self, home: str) -> bool:
        (epoch, end), drain = self._stand_in_pause, self._table.drain_of(self._region)
        return drain is not None and drain.region == home and drain.epoch < epoch and trio.current_time() < end

    @contextmanager
    def forwarding(self, home: str) -> Iterator[None]:
        """Count a request to another region. Raises `Unavailable` during `pause_stand_in`."""
        if self._is_paused(home):
            raise refused(f"the drain to {home} is ending; nothing was done: try again (required 1, alive 0)")
        self.round_trips[home] += 1
        self.in_flight[home] += 1
        try:
            yield
        finally:
            self.in_flight[home] -= 1

    async def log_positions(self, nodes: Collection[str], seconds: float) -> dict[int, int]:
        """Positions that cover the clients' writes at these nodes of this region. Raises `Unavailable`."""
        own, drain = self._coordination.node, self._table.drain_of(self._region)
        # A drained node's log grows only by housekeeping: this one's from now on, all others' after `MOVE_SECONDS`.
        stopped = drain.epoch + (int(MOVE_SECONDS * 1000) << 16) if drain is not None else 1 << 64
        if drain is None or self._stopped[0] != stopped:
            self._stopped = stopped, {own: {self._store.origin: self._store.last_timestamp}}
        known = self._stopped[1]
        if others := sorted({*nodes} - known.keys()):
            kind, payload = POSITIONS, self._region.encode()
            if drain is not None:
                # A leader that has not heard of the drain would go on writing beside the stand-in.
                kind, payload = MOVE_HOME, msgspec.msgpack.encode(Moving(drain, force=False, passed_on=True))
            request = Request(self._remote.ask, kind, payload, POSITIONS_DECODER.decode, seconds)
            replies, names = await call_peers(request, everybody(others)), origin_names(self._store)
            if replies.failures:
                raise refused(f"{min(replies.failures)} does not answer")
            for node, applied in replies.answers.items():
                known[node] = {
                    origin: at for origin, at in applied.items() if names.get(origin) == (self._region, node)
                }
        return {origin: min(at, stopped) for node in nodes for origin, at in known[node].items()}

    def question(self, keys: Sequence[bytes]) -> bytes:
        """What goes with a request to another region: about what is here of the keys that it writes."""
        return self._store.question(keys)

    def beyond(self, question: bytes) -> list[bytes]:
        """What goes back with the answer: states that the question doesn't cover, but for large ones."""
        return self._store.answer_piece(question, 0, {})[0] if question else []

    def omitted(self, written: Collection[bytes], states: list[bytes]) -> dict[bytes, dict[int, int]]:
        """For each written key without a state, the log position of the last write that the reply depends on."""
        found = {}
        for key in sorted({*written} - states_by_key(states).keys()):
            if context := positions_in(self.question([key])):
                # A retry that changes nothing depends on the first attempt, which may be a former leader's.
                origin = max(context, key=context.__getitem__) if self._homes.is_home(key) else self._store.origin
                if origin in context:
                    found[key] = {origin: context[origin]}
        return found

    async def show(
        self,
        keys: Sequence[bytes],
        states: list[bytes],
        level: Level,
        seconds: float,
        transactions: Mapping[int, int] = {},
        omitted: Mapping[bytes, Mapping[int, int]] = {},
    ) -> None:
        """Show here what was written there: to whoever reads these keys at a quorum, unless the level is ONE.

        The log must first bring the `transactions` of the states and, above ONE, the `omitted` writes.
        Raises `WriteTimeout`: it isn't shown in time.
        """
        across, deadline = self._across, trio.current_time() + seconds
        try:
            await self._arrivals.reach_transactions(transactions, seconds)
            if states:
                self._store.join_states(states)
                self._joined()
            if level is Level.ONE:
                return
            await await_writes(self._store, self._arrivals.reach_transactions, omitted, deadline)
            if across is not None:
                # Also when nothing is new: the answer may rest on a write that is still being shown.
                await across.publish(keys, seconds_until(deadline), omitted)
        except (ReadTimeout, Unavailable) as error:
            if level is Level.ONE:
                return
            received = error.received if isinstance(error, ReadTimeout) else error.alive
            raise not_shown(received, error.required) from None

    async def write(self, keys: Sequence[bytes], request: bytes, level: Level, seconds: float, here: Server) -> bytes:
        """The answer to a request from the home of the keys that it writes, or from `here` if this region becomes it.

        Raises `Unavailable` (nothing was done), also when too few replicas here are alive to `show` it at this level,
        and `WriteTimeout` when it may have been done.
        """
        self._coordination.admit(keys, min(level, Level.LOCAL_QUORUM), writes=True)
        deadline = trio.current_time() + seconds
        while True:
            home, left = self._homes.home_of_all(keys), max(0.0, deadline - trio.current_time())
            if home is None:
                return await here(request, left)
            if left and self._is_paused(home):
                with trio.move_on_at(min(deadline, self._stand_in_pause[1])):
                    await self._homes.wait_for_move()
            elif home != self._region:
                try:
                    with self.forwarding(home):
                        return await self._write_there(home, keys, request, left)
                except Unavailable:
                    if self._homes.home_of_all(keys) == home and not (left and self._is_paused(home)):
                        raise
            elif not left:
                raise refused(f"{self._table.obstacle(keys)}; nothing was done: try again (required 1, alive 0)")
            else:
                with trio.move_on_after(left):
                    await self._homes.wait_for_move()

    def check_residency(self, home: str, keys: Sequence[bytes]) -> None:
        """Raise `Unavailable` unless both this region and a home may store all keys of a request."""
        residency = self._table.residency
        for region in (home, residency.region) if residency.active else ():
            if not all(residency.allows(region, key) for key in keys):
                raise refused(
                    f"the command has to run in {home}, but a residency rule keeps one of its keys out of {region}; "
                    "nothing was done (required 1, alive 0)"
                )

    async def _write_there(self, home: str, keys: Sequence[bytes], request: bytes, seconds: float) -> bytes:
        self.check_residency(home, keys)
        if self._tunnelled(home):
            raise Unavailable(
                f"a write needs a direct link to the home region of the key, but this node reaches {home} through "
                f"Kafka; nothing was done: write it in {home} (required 1, alive 0)",
                required=1, alive=0,
            )  # fmt: skip
        begun = trio.current_time()
        asked = _Asked(home, list(keys), SESSION, request)

        def nodes() -> Sequence[str]:
            if self._homes.home_of_all(keys) != home or self._is_paused(home):
                return ()
            return self._remote.choice.in_order(trio.current_time(), self._homes.regions().get(home, ()), keys[0])

        try:
            return await call_one(
                Request(self._remote.ask, HOME, msgspec.msgpack.encode(asked), bytes),
                nodes,
                writes=True,
                seconds=seconds,
                lacking=f"the home region of the key, {home}, can't be reached",
            )
        finally:
            self.writes[home] += 1
            self.seconds[home] += trio.current_time() - begun

    async def serve(self, here: Server, payload: bytes, seconds: float) -> bytes:
        """Have `here` run a write that another region has forwarded. Raises `Unavailable`: nothing was done."""
        asked = msgspec.msgpack.decode(payload, type=_Asked)
        if asked.kind != SESSION:
            raise refused(f"{self._region} does not execute forwarded writes of kind {asked.kind}")
        deadline = trio.current_time() + seconds * THERE_PART
        if self._homes.home_of_all(asked.keys) not in (None, self._region):
            self._homes.refresh()
        if self._homes.home_of_all(asked.keys) == self._region:
            with trio.move_on_after(min(ARRIVAL_SECONDS, seconds / 2)):
                while self._homes.home_of_all(asked.keys) == self._region:
                    await self._homes.wait_for_move()
        if (home := self._homes.home_of_all(asked.keys)) == self._region:
            raise refused(self._table.obstacle(asked.keys))
        if asked.home != self._region or home is not None:
            raise refused(f"{self._region} isn't the home of the key, or not yet: all nodes need the same buckets")
        return await here(asked.request, seconds_until(deadline))


def not_shown(received: int, required: int) -> WriteTimeout:
    """The error for a write of the home region that this region cannot show in time."""
    return WriteTimeout(
        "written in the home region of the key, but too few local replicas acknowledged it in time: others may read "
        f"the old value here until it has replicated (received {received}, required {required})",
        received=received, required=required,
    )  # fmt: skip
