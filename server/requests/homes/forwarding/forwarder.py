"""The client's side of forwarding: it carries the reactor's batches to their home, and learns their outcome.

Invariants:
- An attempt starts only when the home has what this region had committed before it.
- Commands are sent again only after an answer which says that they have had no effect, and never will.
  Ordered commands are also sent again after a failover that has lost their effect.
- A reply is released only when this region has what the home had.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.database_keys import database_prefix, is_regional_id
from everwrite.errors import ProtocolError, Recovering, Unavailable
from everwrite.server.commands.handlers.command_table import is_write, keys_of
from everwrite.server.commands.resp.resp import RespParser, split_replies
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import BLOCKING, CONTEXT, LEADERLESS, RELAY
from everwrite.server.replication.protocol.wire.request_kinds import AT_HOME
from everwrite.server.requests.homes.forwarding.frontiers import Frontier, RegionLogs
from everwrite.server.requests.homes.forwarding.leaders import HomeLeaders
from everwrite.server.requests.homes.forwarding.lost_attempts import left_no_effect, may_have_started
from everwrite.server.requests.homes.forwarding.messages import (
    RESULTS,
    Acks,
    Inquiry,
    Leader,
    Look,
    Origin,
    Relay,
    Request,
    Result,
    Run,
    Status,
    Wait,
)
from everwrite.server.requests.homes.forwarding.paths import HomePaths
from everwrite.server.requests.homes.forwarding.server import KEPT_SECONDS, UNKNOWN_OUTCOME
from everwrite.server.requests.homes.forwarding.unclaimed_pops import UnclaimedPops
from everwrite.server.requests.homes.homes import Homes, refused
from everwrite.server.requests.homes.moves import Move, is_order
from everwrite.server.requests.homes.order_table import HERE
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.requests.rpc.rpc import RETRY_SECONDS, Outcome, no_answer, seconds_until

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["HomeForwarder"]

# For one request to the home, which includes its round trip.
ANSWER_SECONDS: Final = 2.0
# A command that may have run is given up when its home has not answered for so long. It outlasts a failover.
ASKED_SECONDS: Final = 12.0
# How often a reply that waits for the home's log checks on the home.
RECHECK_SECONDS: Final = 1.0
SEARCH_SECONDS: Final = 0.1
UPGRADE_POLL_SECONDS: Final = 0.25
# A blocked client's wait is renewed after so long, in case the home has lost it.
WAIT_SECONDS: Final = 10.0
# A region that has caught up with a backlog within this time keeps up, and is trusted to for twice as long.
KEEPING_UP_SECONDS: Final = 0.5

_NOT_RUN: Final = Result(Status.NOT_RUN)
_IN_DOUBT: Final = b"-WRITETIMEOUT "


@dataclass(slots=True, eq=False)
class _Shipment:
    """A batch or command on its way to a leader of its home."""

    home: str
    leader: Leader
    work: Forward | bytes
    level: Level
    deadline: float  # it does not start later
    commands: Callable[[], Sequence[tuple[int, list[bytes], bool]]]  # as `BatchExchange.commands_of`
    abandoned: Callable[[], set[int]] = set
    patience: float = ASKED_SECONDS  # with a silent home
    withheld: Result | None = None  # its home fell silent before this region had caught up
    # Of the newest attempt:
    attempt: int = 0
    sent_at: float = 0.0
    since: int = 0  # a timestamp of the leader before which it cannot have run
    stamp_ms: int = 0  # as in `Run`


class HomeForwarder:
    """Forwards by the table of `homes`.

    No node's clock is behind `earliest_ms()`, in Unix milliseconds. `is_served()`: whether all nodes serve `AT_HOME`.
    """

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        homes: Homes,
        logs: RegionLogs,
        remote: Remote,
        paths: HomePaths,
        *,
        earliest_ms: Callable[[], int],
        is_served: Callable[[], bool],
    ) -> None:
        # By region, how many commands were sent there, in how many requests, and how many seconds they took altogether.
        self.writes: Counter[str] = Counter()
        self.round_trips: Counter[str] = Counter()
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.in_flight: Counter[str] = Counter()  # requests, by region
        self.leaders = HomeLeaders()
        self.is_enabled, self._is_served = False, is_served
        self._store, self._frontend, self._homes, self._table = store, frontend, homes, homes.table
        self._logs, self._remote, self._paths, self._earliest_ms = logs, remote, paths, earliest_ms
        self._stand_in_pause = 0, -math.inf  # until a drain or restore with this epoch, or this time
        self._attempts = itertools.count(remote.request_base)
        self._settled: defaultdict[tuple[str, str], list[int]] = defaultdict(list)  # by region and node
        self._keeps_up_until: dict[str, float] = {}
        self._lags: dict[str, str] = {}  # by home, which log its last attempt has waited for
        self._routes: tuple[object, ...] = ()
        self._sought: set[str] = set()
        self._nursery: trio.Nursery | None = None
        homes.followers.append(self._route)

    async def run(self) -> None:
        """Host the requests, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while not self._is_served():
                await next_beat(UPGRADE_POLL_SECONDS)
            self._route()
            await trio.sleep_forever()

    # -- routes

    def _route(self) -> None:
        """Tell the reactor the leaders of each home, and search for those that are unknown."""
        self.is_enabled = self._nursery is not None and (self.is_enabled or self._is_served())
        if not self.is_enabled or self._nursery is None:
            return
        names = self._table.names
        tables = [b"" if self.is_paused(name) else self.leaders.table(name) for name in names]
        for name, table in zip(names, tables, strict=True):
            if not table and name not in ("", self._table.region, *self._sought):
                self._sought.add(name)
                spawn(self._nursery, self._search, name)
        if (routes := (tables, self._table.routes(), self._table.orders)) != self._routes:
            self._routes = routes
            self._frontend.cluster.set_home_routes(tables, self._obstacle)

    async def _search(self, home: str) -> None:
        while home in self._table.names and (self.is_paused(home) or not self.leaders.table(home)):
            if self.is_paused(home) or not await self._ask(home, Look("")) or not self.leaders.table(home):
                await trio.sleep(SEARCH_SECONDS)
        self._sought.remove(home)
        self._route()

    async def _ask(self, home: str, request: Request, seconds: float = ANSWER_SECONDS) -> Result | None:
        """The home's answer. None: there is none, and it may have acted on the request."""
        outcome, began = Outcome(None, sent=False), trio.current_time()
        if (hop := self._paths.choose(began, home, request.node)) is not None:
            payload = msgspec.msgpack.encode(request)
            if hop.is_relay:
                payload = msgspec.msgpack.encode(Relay(request.node, home, hop.turn, payload))
            outcome = await self._remote.ask(hop.node, AT_HOME, payload, seconds)
            if outcome.data is not None:
                result = RESULTS.decode(outcome.data)
                if result.status is Status.NOT_RUN:
                    self._paths.refused(trio.current_time(), home, hop)
                if result.leaders is not None and self.leaders.learn(home, result.leaders):
                    self._paths.recovered(home, [each.node for each in result.leaders])
                    self._route()
                return result
            self._paths.failed(trio.current_time(), home, hop, began)
        if not self._paths.nodes_of(home) and self.leaders.learn(home, ()):
            self._lags.pop(home, None)
            self._route()
        return _NOT_RUN if isinstance(request, Run) and not outcome.sent else None

    def pause_stand_in(self, until: Move, seconds: float) -> None:
        """Hold the writes for this region's stand-in until this move or a newer one applies, at most for `seconds`."""
        self._stand_in_pause = max(self._stand_in_pause, (until.epoch, trio.current_time() + seconds))
        self._route()

    def is_paused(self, home: str) -> bool:
        """Whether `pause_stand_in` holds the writes for a region."""
        (epoch, end), drain = self._stand_in_pause, self._table.drain_of(self._table.region)
        return drain is not None and drain.region == home and drain.epoch < epoch and trio.current_time() < end

    def home_for(self, words: Sequence[bytes], level: Level, database: int = 0) -> str | None:
        """The region that a command with stored keys has to wait for, or go to. None: it runs in this one."""
        is_ordered = level not in (Level.ONE, Level.SERIAL)
        if is_ordered and (number := self._frontend.levels.home_to_order(words, database)):
            return self._table.names[number] if number > HERE else None
        return self._homes.home_of_all(keys_of(words)) if is_write(words) else None

    def failure(self, keys: Sequence[bytes]) -> Unavailable:
        """The error for a write that has waited for its home in vain."""
        home = (owner := self._homes.home_of_all(keys)) or self._table.order_home_of(keys)
        if home is None:
            why = "no node of this region can run the write"
        elif home == self._table.region:
            why = self._table.obstacle(keys)
        elif self._paths.tunnelled(home):
            return refused(
                f"a write needs a direct link to the home region of the key, but this node reaches {home} through "
                f"Kafka; nothing was done: write it in {home}{'' if owner else ', or set ordering = local'} "
                "(required 1, alive 0)"
            )
        elif self.is_paused(home):
            why = f"the drain to {home} is ending"
        else:
            why = self._lags.get(home, f"{home} cannot be reached, or cannot write")
        return Recovering.counted(f"the home region of the key is not available: {why}; nothing was done: try again")

    def _obstacle(self, keys: list[bytes]) -> tuple[bytes, bool]:
        home, rows = self._homes.home_of_all(keys) or self._table.order_home_of(keys) or "", self._table.homes_of(keys)
        # An order row is about to be made or moved, unless its node has yet to be confirmed.
        is_placed = home == self._table.region and not self._homes.home_of_all(keys) and self._table.confirmed
        fails_over = is_placed or any(move.voters for move in rows)
        may_pass = (fails_over or home in self._lags or self.is_paused(home)) and not self._paths.tunnelled(home)
        return error_reply(self.failure(keys)), may_pass

    def check_residency(self, home: str, keys: Sequence[bytes]) -> None:
        """Raise `Unavailable` unless both this region and a home may store all keys of a command."""
        residency = self._table.residency
        for region in (home, residency.region) if residency.active else ():
            if not all(residency.allows(region, key) for key in keys):
                raise refused(
                    f"the command has to run in {home}, but a residency rule keeps one of its keys out of {region}; "
                    "nothing was done (required 1, alive 0)"
                )

    def origin_for(self, home: str, before: Origin | None = None) -> Origin:
        """What a home has to know of this region. `before`: that of a command which another region has sent."""
        key_map, residency, before = self._frontend.key_map, self._table.residency, before or Origin()
        views, home_of = before.selectable or [*map(key_map.view, key_map.ids)], self._homes.home_of
        writable = {each for each in filter(is_regional_id, views) if home_of(database_prefix(each)) == home}
        regions = [*before.regions, residency.region] if residency.active else []
        return Origin(selectable=views, writable=[*writable.union(before.writable)], regions=regions)

    @contextmanager
    def counting(self, home: str, commands: int) -> Iterator[None]:
        """Count a request to another region."""
        began = trio.current_time()
        self.round_trips[home] += 1
        self.in_flight[home] += 1
        try:
            yield
        finally:
            self.in_flight[home] -= 1
            self.writes[home] += commands
            self.seconds[home] += commands * (trio.current_time() - began)

    # -- what is forwarded

    def send_batch(self, member: int, batch: Forward) -> None:
        """Take a batch from the reactor. It gets the replies later."""
        assert self._nursery is not None
        send = self._send_wait if batch.flags & BLOCKING else self._send_commands
        spawn(self._nursery, send, member, replace(batch, flags=batch.flags & ~RELAY))

    async def _send_commands(self, member: int, batch: Forward) -> None:
        frontend, number, (home, leader) = self._frontend, batch.number, self.leaders.of_member(member)
        commands, level = partial(frontend.exchange.commands_of, number), Level(batch.level)
        result = self._barred(home, commands) if self._table.residency.active else None
        if result is None and leader is not None:
            records = batch.request_id and leader.tenure and level is not Level.ONE and not batch.flags & LEADERLESS
            batch = replace(batch, tenure=leader.tenure) if records else replace(batch, request_id=0, tenure=0)
            deadline = trio.current_time() + batch.timeout_ms / 1000
            abandoned = partial(frontend.exchange.abandoned_in, number)
            shipment = _Shipment(home, leader, batch, level, deadline, commands, abandoned)
            with self.counting(home, batch.count):
                result = await self._ship(shipment)
            self._check_claims(shipment, batch, result)
        if result is None or not (result.replies or result.by_index or result.status is Status.UNKNOWN):
            await trio.sleep(RETRY_SECONDS)  # the home may refuse them for a while
        if result is not None and result.status is Status.RAN:
            with suppress(ProtocolError):  # the reactor has answered them as lost
                frontend.batches.forwarded(number, result.replies, refused=result.refused)
        elif result is not None and result.status is Status.UNKNOWN:
            unknown = {index: UNKNOWN_OUTCOME for index, _, writes in commands() if writes}
            frontend.batches.resolve(number, unknown | result.by_index, complete=True)
        else:
            frontend.batches.resolve(number, {} if result is None else result.by_index, complete=True)

    def _check_claims(self, shipment: _Shipment, batch: Forward, result: Result) -> None:
        """Have the pops undone whose clients have left, or will not learn their outcome."""
        unclaimed = range(batch.count) if result.status is Status.UNKNOWN else shipment.abandoned()
        if unclaimed and self._nursery is not None:
            commands = shipment.commands()
            shipment.commands = lambda: commands  # the reactor is about to forget them
            if pops := UnclaimedPops(batch, (each for each in commands if each[0] in unclaimed)):
                spawn(self._nursery, self._put_back, shipment, pops, result)

    async def _put_back(self, shipment: _Shipment, pops: UnclaimedPops, result: Result) -> None:
        if is_late := result.status is Status.UNKNOWN:
            shipment.patience = KEPT_SECONDS
            result = shipment.withheld or await self._inquire(shipment)
            if not await self._catch_up(shipment, result, math.inf):
                return
        moves = self._table.homes_of([key for _, keys, _ in shipment.commands() for key in keys])
        # After a failover, the new home may still have the items.
        if all(self._table.writer_of(move) == shipment.home for move in moves):
            replies = dict(enumerate(split_replies(result.replies))) | result.by_index
            await pops.put_back(replies, self._remote, is_late=is_late)

    def _barred(self, home: str, commands: Callable[[], Sequence[tuple[int, list[bytes], bool]]]) -> Result | None:
        """The refusals of the commands whose keys must not go to their home."""
        errors = {}
        for index, keys, _ in commands():
            try:
                self.check_residency(home, keys)
            except Unavailable as error:
                errors[index] = error_reply(error)
        return Result(Status.RECOVERED, by_index=errors) if errors else None

    async def send_command(
        self, home: str, command: bytes, keys: list[bytes], level: Level, deadline: float
    ) -> bytes | None:
        """The encoded answer to a deferred `Command`; None if it was not run. Raises `WriteTimeout`."""
        leaders = self.leaders.by_region.get(home, ())
        own = (
            each
            for each in leaders
            if self._partition(keys[0] if keys else b"", each) in partitions_in(each.partitions)
        )
        if (leader := next(own, None)) is None:
            await self._ask(home, Look(""), seconds_until(deadline))
            return None
        with self.counting(home, 1):
            result = await self._ship(_Shipment(home, leader, command, level, deadline, lambda: [(0, keys, True)]))
        if result.status is Status.UNKNOWN:
            raise no_answer(writes=True)
        return result.replies or None

    async def _send_wait(self, member: int, wait: Forward) -> None:
        (home, leader), result = self.leaders.of_member(member), None
        if leader is not None:
            request = Wait(leader.node, self._remote.request_base, self._table.region, wait)
            result = await self._ask(home, request, WAIT_SECONDS)
        if wait.count:
            self._frontend.batches.forwarded(wait.number, b"" if result is None else result.replies)

    def count_acks(self, wrote_away: int, regions: int, seconds: float, done: Callable[[int], object]) -> None:
        """For WAIT: tell `done` how many other regions hold what some homes have written, once `regions` do."""

        async def count() -> None:
            deadline, counts = trio.current_time() + seconds, []
            for home in sorted(self.leaders.regions_in(wrote_away)):
                # A home counts this region instead of itself. Both have the writes, so one region needs no question.
                leaders = self.leaders.by_region[home] if regions > 1 else ()
                found = [await self._ask(home, Acks(each.node, regions), seconds_until(deadline)) for each in leaders]
                counts += [int(each.replies or 1) if each is not None else 1 for each in found] or [1]
            done(max(1, min(counts)))

        assert self._nursery is not None
        spawn(self._nursery, count)

    # -- the outcome

    async def _ship(self, shipment: _Shipment) -> Result:
        """Returns a result with the status RAN, RECOVERED, NOT_RUN or UNKNOWN."""
        home, level, after, caught_up = shipment.home, shipment.level, None, False
        while (own := await self._logs.frontier(level, shipment.deadline)) is not None:
            if trio.current_time() >= shipment.deadline or self.is_paused(home) or shipment.abandoned():
                break
            written = self._logs.written_here(own)
            after = written if after is None else after.after_failovers(written)
            keeps_up = caught_up or trio.current_time() < self._keeps_up_until.get(home, 0.0)
            result = await self._attempt(shipment, self._via(home, after), None if keeps_up else own.positions)
            if result.status is Status.WAITED:
                self._lags[home] = f"earlier writes of this region have yet to reach {home}"
            elif result.status is Status.BEHIND:
                self._lags[home] = f"earlier writes of {home} have yet to reach this region"
                caught_up = await self._catch_up(shipment, result, shipment.deadline)
            else:
                if result.status is Status.RAN:
                    self._lags.pop(home, None)
                if (result.replies or result.by_index) and not await self._catch_up(shipment, result, math.inf):
                    shipment.withheld = result
                    return await self._given_up(shipment)
                return result
        return _NOT_RUN

    async def _attempt(self, shipment: _Shipment, after: Frontier, held: dict[int, int] | None) -> Result:
        home, leader, work = shipment.home, shipment.leader, shipment.work
        shipment.attempt, shipment.sent_at = next(self._attempts), trio.current_time()
        shipment.since = max(self._earliest_ms() << 16, self._store.applied.get(leader.origin, 0))
        shipment.stamp_ms = self._earliest_ms() if self._table.automatic() else 0
        settled, self._settled[home, leader.node] = self._settled[home, leader.node], []
        run = Run(
            leader.node, shipment.attempt, self._table.region, shipment.level, self.origin_for(home), work, after, held,
            settled, 0 if leader.tenure else leader.origin, shipment.stamp_ms,
        )  # fmt: skip
        result = await self._ask(home, run, min(ANSWER_SECONDS, seconds_until(shipment.deadline)))
        if result is None or result.status is Status.RUNNING:
            result = await self._inquire(shipment)
        if result.status is not Status.RAN:
            return result
        self._settled[home, leader.node].append(shipment.attempt)
        if not (isinstance(work, Forward) and work.tenure and _IN_DOUBT in result.replies):
            return result
        # The leader has run these without a quorum, so its region has yet to decide on them.
        replies = dict(enumerate(split_replies(result.replies)))
        if not (doubted := {index for index, reply in replies.items() if reply.startswith(_IN_DOUBT)}):
            return result
        found = await self._inquire(shipment, doubted)
        if found.status is not Status.RECOVERED:
            return result
        return replace(found, by_index={at: each for at, each in replies.items() if at not in doubted} | found.by_index)

    async def _inquire(self, shipment: _Shipment, doubted: set[int] | None = None) -> Result:
        """Ask what has become of an attempt, or of its `doubted` commands, for as long as the home answers."""
        leader, work, heard_at = shipment.leader, shipment.work, trio.current_time()
        request, tenure = (work.request_id, work.tenure) if isinstance(work, Forward) else (0, 0)
        commands = [
            (index, bitmap_of([self._partition(key, leader) for key in keys], 1 << leader.bits), writes)
            for index, keys, writes in shipment.commands()
            if doubted is None or index in doubted
        ]
        while trio.current_time() < heard_at + shipment.patience and self._cut_of(shipment) is None:
            age = trio.current_time() - shipment.sent_at + ANSWER_SECONDS
            inquiry = Inquiry(
                leader.node, shipment.attempt, age, doubted is not None, request, leader.origin, tenure, shipment.since,
                commands,
            )  # fmt: skip
            if (result := await self._ask(shipment.home, inquiry)) is None:
                await trio.sleep(SEARCH_SECONDS)
            elif result.status is Status.RUNNING:
                heard_at = trio.current_time()
            else:
                return result
        return await self._given_up(shipment)

    async def _catch_up(self, shipment: _Shipment, result: Result, deadline: float) -> bool:
        """Wait until this region has the frontier of a result, for as long as its home answers."""
        frontier, level = result.frontier, shipment.level
        began = heard_at = trio.current_time()
        while not await self._logs.reach(
            self._via(shipment.home, frontier), level, min(deadline, trio.current_time() + RECHECK_SECONDS)
        ):
            if trio.current_time() >= min(deadline, heard_at + shipment.patience) or self._cut_of(shipment) is not None:
                return False
            if (later := await self._ask(shipment.home, Look(""))) is not None and later.status is Status.RAN:
                frontier = frontier.after_failovers(later.frontier)
                # A relay may pass requests on, and yet be unable to supply the log.
                heard_at = heard_at if self._paths.relays(trio.current_time(), shipment.home) else trio.current_time()
        if (result.congested or result.status is Status.BEHIND) and trio.current_time() < began + KEEPING_UP_SECONDS:
            self._keeps_up_until[shipment.home] = trio.current_time() + 2 * KEEPING_UP_SECONDS
        return True

    def _via(self, home: str, frontier: Frontier) -> Frontier:
        """A frontier that says whether the logs between this region and a home have to be relayed."""
        return replace(frontier, relayed=bool(self._paths.relays(trio.current_time(), home)))

    def relay_regions(self) -> list[str]:
        """The regions through which commands reach a home when its link is lost."""
        return [self._table.region, *found] if self.is_enabled and (found := self._paths.relay_regions()) else []

    def _cut_of(self, shipment: _Shipment) -> int | None:
        """If its home was deposed since: the timestamp above which the new home lacks its leader's writes."""
        keys = [key for _, keys, writes in shipment.commands() if writes for key in keys]
        cuts = []
        for move in {each.prefix: each for each in self._table.homes_of(keys)}.values():
            ends = [each.cut for each in move.fences if each.region == shipment.home and each.cut is not None]
            if is_order(move.prefix) and not (move.acknowledged or self._homes.regions().get(shipment.home)):
                # Without a fence, what the lost home has run beyond the cut merges if it returns.
                ends = [move.cut or {}]
            if not ends or move.cut is None or self._table.writer_of(move) == shipment.home:
                return None
            cuts += [each.get(shipment.leader.origin, 0) for each in ends]
        return max(cuts, default=None)

    async def _given_up(self, shipment: _Shipment) -> Result:
        """The result of an attempt whose home cannot be asked."""
        cut, origin = self._cut_of(shipment), shipment.leader.origin
        if cut is None or not origin or not isinstance(shipment.work, Forward):
            return Result(Status.UNKNOWN)
        # The new home also adopts what other regions hold beyond the cut.
        if max(cut, self._store.applied.get(origin, 0)) <= shipment.since:
            return _NOT_RUN
        # A third region may still be relaying the lost leader's last writes.
        await self._logs.reach(Frontier({origin: cut}), Level.ONE, trio.current_time() + ASKED_SECONDS)
        keys = {key for _, keys, writes in shipment.commands() if writes for key in keys}
        skipped = bool(shipment.work.flags & CONTEXT)
        commands = [words[skipped:] for words in RespParser().feed(shipment.work.requests)]
        can_tell = cut <= self._store.applied.get(origin, 0) and not self._frontend.quorums.sharded
        is_lost = can_tell and (
            not may_have_started(self._store, origin, self._table.region, shipment.stamp_ms)
            or left_no_effect(self._store, commands, keys, origin, shipment.since)
        )
        return _NOT_RUN if is_lost else Result(Status.UNKNOWN)

    def _partition(self, key: bytes, leader: Leader) -> int:
        return self._store.placement.partition_of(key, leader.bits) if leader.bits else 0
