"""The home's side of forwarding: it runs each attempt at most once, and keeps the result until the sender has it."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.tokens import lack_of
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.cadence import next_beat, next_poll
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.leadership.outcomes import Doubt
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_kinds import AT_HOME, SESSION, WAIT
from everwrite.server.requests.homes.forwarding.messages import (
    REQUESTS,
    Acks,
    Inquiry,
    Leader,
    Relay,
    Request,
    Result,
    Run,
    Status,
    Wait,
)
from everwrite.server.requests.homes.forwarding.traces import trace_for
from everwrite.server.requests.rpc.rpc import no_answer, not_done, seconds_until

if TYPE_CHECKING:
    from everwrite.server.requests.homes.forwarding.frontiers import Frontier, RegionLogs
    from everwrite.server.requests.homes.forwarding.paths import HomePaths
    from everwrite.server.requests.homes.home_table import HomeTable
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.reply_recovery import ReplyRecovery
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["KEPT_SECONDS", "UNKNOWN_OUTCOME", "HomeServer"]

UNKNOWN_OUTCOME: Final = (
    b"-WRITETIMEOUT the home region was sent this write and was lost before it answered: whether it was done is "
    b"unknown (received 0, required 1)\r\n"
)
# Of a request's time, the part that each hop uses, so that its answer arrives before the timeout.
OWN_PART: Final = 0.9
# After a longer wait for its region's writes, the sender confirms that it still wants an attempt.
CONFIRM_SECONDS: Final = 0.25
# How long a result is kept after the last question about it, so that a pop can be undone after a partition.
KEPT_SECONDS: Final = 3600.0
SNAPSHOT_SECONDS: Final = 1.0


@dataclass(slots=True, eq=False)
class _Attempt:
    region: str
    level: Level
    asked_at: float
    result: Result | None = None
    over: trio.Event = field(default_factory=trio.Event)

    def end(self, result: Result) -> None:
        self.result = result
        self.over.set()


class HomeServer:
    """Serves the kind `AT_HOME`. `is_congested(now, region)`: whether this node's log to a region has a backlog.

    `log_start(region, stamp_ms)`: see lost_attempts.py.

    Invariant: an attempt that is not in `_attempts`, and was sent after this process began and within `KEPT_SECONDS`,
    has not started here, unless its sender has settled it.
    """

    def __init__(
        self,
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        table: HomeTable,
        logs: RegionLogs,
        paths: HomePaths,
        recovery: ReplyRecovery | None,
        is_congested: Callable[[float, str], bool],
        log_start: Callable[[str, int], None],
    ) -> None:
        self._log_start = log_start
        self._frontend, self._coordination, self._remote, self._table = frontend, coordination, remote, table
        self._logs, self._paths, self._recovery, self._is_congested = logs, paths, recovery, is_congested
        self._attempts: dict[int, _Attempt] = {}
        self._waits: dict[tuple[int, int], int] = {}  # tokens by sender and number
        self._regions: dict[str, int] = {}  # numbers for the reactor
        self._snapshots: tuple[dict[int, int], dict[int, int]] = {}, {}  # of the applied vector, the older first
        self._began_at = math.inf
        self._nursery: trio.Nursery | None = None
        remote.servers[AT_HOME] = self._serve

    async def run(self) -> None:
        """Host the attempts, until cancelled."""
        self._began_at = trio.current_time()
        async with trio.open_nursery() as self._nursery:
            while True:
                await (next_beat if self._attempts else next_poll)(SNAPSHOT_SECONDS)
                self._snapshots = self._snapshots[1], self._logs.own().positions
                since = trio.current_time() - KEPT_SECONDS
                self._attempts = {key: each for key, each in self._attempts.items() if each.asked_at > since}

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        asked, deadline = REQUESTS.decode(payload), trio.current_time() + seconds * OWN_PART
        if isinstance(asked, Relay):
            node = self._paths.onward(asked.home, asked.node, asked.turn)
            if node is not None and (answer := await self._call(node, asked.request, deadline)):
                return answer
            raise not_done(f"this node has no link to {asked.home}")
        if asked.node not in ("", self._coordination.node):
            return await self._pass_on(asked, payload, deadline)
        if isinstance(asked, Run):
            result = await self._start(asked, deadline)
        elif isinstance(asked, Inquiry):
            result = await self._inquire(asked, deadline)
        elif isinstance(asked, Wait):
            result = await self._wait(asked, deadline)
        elif isinstance(asked, Acks):
            result = Result(Status.RAN, await self._remote.servers[WAIT](b"%d" % asked.regions, seconds))
        elif not self._leaders() or (frontier := await self._logs.frontier(Level.LOCAL_QUORUM, deadline)) is None:
            result = self._not_run()
        else:
            result = Result(Status.RAN, frontier=frontier, leaders=self._leaders())
        return msgspec.msgpack.encode(result)

    async def _pass_on(self, asked: Request, payload: bytes, deadline: float) -> bytes:
        is_alive = asked.node in self._coordination.living_neighbours()
        if is_alive and (answer := await self._call(asked.node, payload, deadline)):
            return answer
        result = await self._recover(asked, deadline) if isinstance(asked, Inquiry) else self._not_run()
        return msgspec.msgpack.encode(result)

    async def _call(self, node: str, payload: bytes, deadline: float) -> bytes | None:
        """A node's answer; None if it has not taken the request. Raises `WriteTimeout`."""
        outcome = await self._remote.ask(node, AT_HOME, payload, seconds_until(deadline))
        if outcome.data is None and outcome.sent:
            raise no_answer(writes=True)
        return outcome.data

    def _not_run(self) -> Result:
        return Result(Status.NOT_RUN, leaders=self._leaders())

    def _leaders(self) -> list[Leader]:
        coordination, shown = self._coordination, self._coordination.leadership.shown
        count, bits = coordination.partitions, coordination.partition_bits
        if not shown.leased:
            shares = coordination.shares() or {coordination.node: frozenset(range(count))}
            origin = self._logs.origin if not self._coordination.living_neighbours() else 0
            return [Leader(node, origin, 0, bits, bitmap_of(each, count)) for node, each in sorted(shares.items())]
        tenures = {node: (origin, start) for node, origin, start in shown.tenures}
        return [
            Leader(node, *tenures.get(node, (0, 0)), bits, mask.to_bytes((count + 7) // 8, "little"))
            for node, mask in sorted([(coordination.node, shown.leading), *shown.leaders])
            if mask
        ]

    # -- attempts

    async def _start(self, asked: Run, deadline: float) -> Result:
        for each in asked.settled:
            self._attempts.pop(each, None)
        level, began = Level(asked.level), trio.current_time()
        if (held := asked.held) is not None and (
            self._is_congested(began, asked.region) or lack_of(held, self._snapshots[0])
        ):
            return Result(Status.BEHIND, frontier=self._logs.own())
        if not await self._logs.reach(asked.after, level, deadline) or trio.current_time() > began + CONFIRM_SECONDS:
            return Result(Status.WAITED)
        if asked.attempt in self._attempts or self._nursery is None or asked.writer not in (0, self._logs.origin):
            return self._not_run()
        attempt = self._attempts[asked.attempt] = _Attempt(asked.region, level, began)
        if isinstance(asked.work, Forward):
            self._log_start(asked.region, asked.stamp_ms)
            self._run_batch(asked, asked.work, attempt, seconds_until(deadline) * OWN_PART)
        else:
            spawn(self._nursery, self._run_command, asked.work, attempt, seconds_until(deadline) * OWN_PART)
        return await self._result_of(attempt, deadline)

    def _run_batch(self, asked: Run, batch: Forward, attempt: _Attempt, seconds: float) -> None:
        trace, pieces = trace_for(asked.origin, self._frontend.key_map, self._table.residency), list[bytes]()

        def answered(replies: bytes, more: bool, refused: str, _wrote_at: int) -> None:
            pieces.append(replies)
            if not more:
                pieces.append(trace.error if trace is not None and refused else b"")
                leaders = self._leaders() if refused else None
                attempt.end(Result(Status.RAN, b"".join(pieces), refused, leaders=leaders))

        batch = replace(batch, timeout_ms=max(1, int(seconds * 1000)))
        options = {"region": self._number_of(asked.region), "selectable": asked.origin.selectable, "trace": trace}
        self._remote.serve_batch(batch, answered, options)

    async def _run_command(self, command: bytes, attempt: _Attempt, seconds: float) -> None:
        try:
            attempt.end(Result(Status.RAN, await self._remote.servers[SESSION](command, seconds)))
        except Unavailable:
            attempt.end(self._not_run())
        except EverwriteError:
            attempt.end(Result(Status.UNKNOWN))

    async def _result_of(self, attempt: _Attempt, deadline: float) -> Result:
        if attempt.result is None:
            with trio.move_on_at(deadline):
                await attempt.over.wait()
        if (result := attempt.result) is None:
            return Result(Status.RUNNING)
        if not result.replies:
            return result
        if self._coordination.holds_all_keys:
            # Without a leader, this node still has all that preceded the commands that it has run.
            frontier: Frontier | None = await self._logs.frontier(attempt.level, -math.inf) or self._logs.own()
        else:
            frontier = await self._logs.frontier(attempt.level, deadline)
        if frontier is None:
            return Result(Status.RUNNING)
        return replace(result, frontier=frontier, congested=self._is_congested(trio.current_time(), attempt.region))

    async def _inquire(self, asked: Inquiry, deadline: float) -> Result:
        attempt, now = self._attempts.get(asked.attempt), trio.current_time()
        if attempt is None and asked.age < min(now - self._began_at, KEPT_SECONDS):
            attempt = self._attempts[asked.attempt] = _Attempt("", Level.ONE, now, self._not_run())
        if attempt is None or asked.from_records:
            return await self._recover(asked, deadline)
        attempt.asked_at = now
        return await self._result_of(attempt, deadline)

    async def _recover(self, asked: Inquiry, deadline: float) -> Result:
        """The outcome by the replies that the leader has recorded. Raises `WriteTimeout` while that is open."""
        if self._recovery is None or not asked.tenure:
            return Result(Status.UNKNOWN, leaders=self._leaders())
        commands = [(index, int.from_bytes(bitmap, "little"), writes) for index, bitmap, writes in asked.commands]
        doubt = Doubt(asked.request, asked.origin, asked.tenure, asked.since, commands)
        verdict = await self._recovery.verdict(asked.node, doubt, deadline)
        if verdict is None or (frontier := await self._logs.frontier(Level.LOCAL_QUORUM, deadline)) is None:
            raise no_answer(writes=True)
        unknown = {index: UNKNOWN_OUTCOME for index, _, writes in commands if writes and not verdict.complete}
        return Result(Status.RECOVERED, frontier=frontier, leaders=self._leaders(), by_index=unknown | verdict.replies)

    # -- blocked clients

    async def _wait(self, asked: Wait, deadline: float) -> Result:
        name, over, found = (asked.sender, asked.forward.number), trio.Event(), list[bytes]()

        def answered(reply: bytes, _more: bool, _refused: str, _wrote_at: int) -> None:
            found.append(reply)
            over.set()

        if asked.forward.count:
            options = {"region": self._number_of(asked.region)}
            self._waits[name] = self._remote.serve_batch(asked.forward, answered, options)
            with trio.move_on_at(deadline):
                await over.wait()
        if (token := self._waits.pop(name, None)) is not None:
            self._frontend.batches.cancel(token)
        return Result(Status.RAN, found[0]) if any(found) else self._not_run()

    def regions(self) -> dict[int, str]:
        """The regions that have sent commands, by their numbers in the reactor."""
        return {number: region for region, number in self._regions.items()}

    def _number_of(self, region: str) -> int:
        return self._regions.setdefault(region, len(self._regions) + 1)
