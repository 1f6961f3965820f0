"""Sessions: requests that see what their client has read and written before, at whatever node that was.

A session is a token (tokens.py) that its requests carry. The node that runs one first waits until it has applied all
that the token names, and afterwards the token names what the request has seen, too: the contexts of its keys. So a
session reads its own writes, never goes back behind what it has read, and its writes follow what it has read.

Of Redis connections that have a token, or ask for a level of regions, all commands with keys come here, one at a time.
HTTP requests enter through `Sessions.submit` and `Sessions.execute`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of, positions_in, without_retired
from everwrite.errors import (
    Behind,
    EverwriteError,
    ReadTimeout,
    Stale,
    TokenError,
    TooLargeError,
    Unavailable,
    WriteTimeout,
)
from everwrite.replica.read_repair import seen_by_writers, write_after
from everwrite.server.commands.handlers.command_table import key_positions, keys_of, row_of
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.token_keys import tokens_of
from everwrite.server.replication.protocol.expulsions import is_over
from everwrite.server.replication.protocol.request_kinds import SESSION
from everwrite.server.requests.quorum.admission_queue import BUSY
from everwrite.server.requests.quorum.error_replies import error_reply
from everwrite.server.requests.quorum.remote import ask_for_key, request_in, request_of
from everwrite.server.requests.quorum.rpc import no_answer
from everwrite.server.requests.quorum.serial import TIMESTAMP_MAX, refusal_of
from everwrite.server.requests.scatter.scatter import failure_of
from everwrite.server.requests.sessions.fetches import Fetches

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.pipelines import Pipelines
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.remote import Remote
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.sessions.watermarks import Watermarks

__all__ = ["Result", "Sessions"]

logger = logging.getLogger("everwrite.sessions")

# Of the time that another node gives, what is waited for: what is missing then has to be told in time.
WAITED_PART: Final = 0.9
# After how long a read no longer waits for the logs alone.
FETCH_AFTER_SECONDS: Final = 0.02
# What a command that has used up its time waiting for its turn is still given: none at all would mean as long as any.
SECONDS_MIN: Final = 0.001
_OF_REGIONS: Final = Level.GLOBAL_QUORUM
NOT_HERE: Final = "this node does not serve the key"

T = TypeVar("T")
# Carries out a command within so many seconds; its reply.
_Run = Callable[[float], Awaitable[bytes]]


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """A command, for the node that answers for its keys; `positions` is its session's token, None without a session."""

    words: list[bytes]
    level: int
    protocol: int
    positions: dict[int, int] | None
    within_ms: int = 0
    # Of one at SERIAL that another node has passed on: the timestamp from which on it isn't done; 0: none.
    until: int = 0
    # Of one that another region carries out: what that is to tell more of its keys than this covers.
    question: bytes = b""
    # Whether a node that does not lead all its keys may pass it on, once, to those that do.
    relay: bool = False
    # Whose rules apply to the commands inside it; empty: all are allowed.
    user: bytes = b""
    # Of a command that names no key; the stored keys of any other tell their database.
    database: int = 0
    # Of one that another region carries out, what it must see there: the causal contexts of its keys without a home,
    # and `Homes.log_positions` for the keys that it does not declare.
    contexts: dict[bytes, dict[int, int]] = {}
    after: dict[int, int] = {}

    @property
    def routed_as(self) -> Level:
        return Level(self.level).routed_as


class _Answer(msgspec.Struct, array_like=True, frozen=True):
    """Its reply, what the session has seen by then, and the node that has run it, if any."""

    reply: bytes
    positions: dict[int, int]
    node: str = ""
    states: list[bytes] = []
    # With a staleness bound: the age of each region in seconds at the node that ran it.
    ages: dict[str, float] = {}
    # Further nodes that have run parts of it.
    others: list[str] = []
    # The `Store.transaction_positions` of the states.
    transactions: dict[int, int] = {}


class Result(NamedTuple):
    """The reply to a command in RESP3, the session's positions after it, and the ages of `_Answer`."""

    reply: bytes
    positions: dict[int, int] | None
    ages: Mapping[str, float] = {}


class Sessions:
    """See the module. `take_apart` divides a command about keys of several nodes and puts the replies together.

    `ahead(origin, held)`: whether a peer has more of an origin's log than that. `holders`: see `Fetches`.
    """

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        *,
        take_apart: Callable[[list[bytes], int], tuple[list[list[bytes]], Callable[[Sequence[bytes]], bytes]]],
        timeout_seconds: float,
        arrivals: Arrivals,
        watermarks: Watermarks,
        regions: Callable[[], Mapping[str, Sequence[str]]] = dict,
        rings: Callable[[], Mapping[str, Ring]] = dict,
        ahead: Callable[[int, int], bool] = lambda origin, held: False,
        holders: Callable[[Mapping[int, int]], Iterable[str]] = lambda positions: (),
        homes: Homes | None = None,
        pipelines: Pipelines | None = None,
    ) -> None:
        self._homes = homes
        self._pipelines = pipelines
        self._arrivals = arrivals
        self._watermarks = watermarks
        self._store = store
        self._frontend = frontend
        self._coordination = coordination
        self._remote = remote
        self._take_apart = take_apart
        self._timeout_seconds = timeout_seconds
        self._nursery: trio.Nursery | None = None
        self._rings = rings
        self._ahead = ahead
        self._fetches = Fetches(
            store, coordination, remote, arrivals, regions=regions, holders=holders, timeout_seconds=timeout_seconds
        )
        self.held_by = self._fetches.held_by
        remote.servers[SESSION] = self._serve
        if homes is not None:
            homes.carriers[SESSION] = self._serve_region
            self._fetches.check_generation = partial(self._check_generation, homes)

    async def run(self) -> None:
        """Carry out what sessions ask, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await self._fetches.run()

    # -- positions --------------------------------------------------------------------------------

    async def reach(self, positions: Mapping[int, int], seconds: float | None = None) -> float:
        """Wait until this node has applied all of them. Raises `Behind`; else how many seconds are left."""
        return await self._in_time(partial(self._arrivals.reach, positions), positions, seconds)

    async def reach_for(
        self, positions: Mapping[int, int], keys: Sequence[bytes], seconds: float | None = None
    ) -> float:
        """As `reach`, for a read: what the logs don't bring soon of these keys is fetched from whoever has it."""
        return await self._in_time(partial(self._bring, positions, keys), positions, seconds)

    async def _bring(self, positions: Mapping[int, int], keys: Sequence[bytes]) -> None:
        with trio.move_on_after(FETCH_AFTER_SECONDS):
            await self._arrivals.reach(positions)
            return
        await _first(partial(self._arrivals.reach, positions), partial(self._fetches.fetch, keys, positions))

    async def _in_time(
        self, arrive: Callable[[], Awaitable[None]], positions: Mapping[int, int], seconds: float | None
    ) -> float:
        deadline = trio.current_time() + (self._timeout_seconds if seconds is None else seconds)
        with trio.move_on_at(deadline):
            await arrive()
            return max(0.0, deadline - trio.current_time())
        lack = lack_of(self._store.applied, positions)
        if lack is None:  # it has come in the same moment
            return 0.0
        raise Behind(
            "this node lacks updates that the session has seen; nothing was done: try again, or ask another node; "
            "if they never arrive, they were lost unacknowledged with the node that wrote them: begin a new session "
            f"(origin {lack.origin:016x}, wanted {lack.wanted}, held {lack.held})",
            origin=lack.origin, wanted=lack.wanted, held=lack.held,
        )  # fmt: skip

    def seen(self, positions: Mapping[int, int], keys: Iterable[bytes]) -> dict[int, int]:
        """These positions, all that this node's states of some keys include, and what their writers had seen."""
        keys, applied, rings = list(keys), self._store.applied, self._rings()
        followed = {
            origin: timestamp
            for origin, timestamp in seen_by_writers(self._store, keys).items()
            if (held := applied.get(origin, 0)) >= timestamp
            or self._ahead(origin, held)
            or not is_over(self._store, origin, rings)
        }
        return self._merged(positions, positions_in(self._store.question(keys)), followed)

    def _merged(self, *positions: Mapping[int, int]) -> dict[int, int]:
        return without_retired(merge(*positions), self._store.horizon)

    def write_after(self, positions: Mapping[int, int], keys: Sequence[bytes], *, creates: bool = True) -> None:
        """What is written of these keys next comes after these positions, for whoever reads it and wherever.

        `creates`: whether it may write a key that isn't there.
        """
        if positions:
            keys = [key for key in keys if creates or key in self._store]
            write_after(self._store, keys, positions)

    def home_of(self, words: Sequence[bytes]) -> str | None:
        """The region that a command has to wait for, or go to, since it writes keys whose home that is."""
        return self._homes.home_of_all(keys_of(words)) if self._homes is not None and _writes(words) else None

    def submit(self, words: Sequence[bytes], level: Level, done: Callable[[bytes], object], *, cached: bool) -> bool:
        """Queue a command without a session for the reactor, which calls `done` with its reply in RESP3; see `flush`.

        Returns False, with nothing done, if the command needs the task of `execute`. `cached`: see `Remote.submit`.
        """
        if level >= _OF_REGIONS or _is_resolve(words) or self.home_of(words) is not None:
            return False

        def answered(reply: bytes) -> None:
            done(reply or error_reply(no_answer(writes=_writes(words))))

        self._remote.submit(request_of(words), level, self._timeout_seconds, answered, cached=cached)
        return True

    def flush(self) -> None:
        """Run the commands that were submitted, in one round of the reactor."""
        # During a write stall a tick would block the event loop; `serve_frontend` waits instead.
        (self._frontend.wake_up if self._store.crowded else self._frontend.serve)()

    async def execute(
        self,
        words: Sequence[bytes],
        level: Level,
        positions: dict[int, int] | None,
        *,
        within_ms: int = 0,
        cached: bool = False,
    ) -> Result:
        """Run a command as a Redis client's, in the session `positions` (None: without a session).

        Its keys must run in one place. `within_ms`: a staleness bound. `cached`: see `Remote.submit`.
        """
        if positions is None and not within_ms:
            send, receive = trio.open_memory_channel[bytes](1)
            if self.submit(words, level, send.send_nowait, cached=cached):
                self.flush()
                return Result(await receive.receive(), None)
        if level is Level.SERIAL and (refusal := refusal_of(words, keys_of(words))) is not None:
            return Result(refusal, positions)
        asked = _Asked(list(words), level, 3, positions, within_ms, relay=True)
        answer = await self._run_part(asked, self._timeout_seconds)
        ages = answer.ages
        if within_ms and not ages:  # earlier releases do not tell them
            ages = dict.fromkeys(self._watermarks.ages(), within_ms / 1000)
        return Result(answer.reply, None if positions is None else self._merged(positions, answer.positions), ages)

    # -- Redis ------------------------------------------------------------------------------------

    def __call__(self, client: Client, args: list[bytes], level: Level | None = None, /, *, within_ms: int = 0) -> None:
        """Begin a command of a connection, at its level or another one; it is owed the reply from now on."""
        # What was said of this command alone is over with it, whatever becomes of it.
        plain = level is None and not within_ms and not client.limit_seconds
        seconds = client.take_patience(self._timeout_seconds)
        if args:
            client.use_bypass()
        if self._nursery is None:
            self._frontend.reply(client.id, encode(Error("LOADING this node is starting; nothing was done")))
            return
        run: _Run
        if args:
            run = partial(self._reply_to, client, client.user, args, level, within_ms)
        else:
            run = partial(self._tell_ages, client, within_ms)
        # One that another node has passed on doesn't wait here for those that may wait for it.
        if args and client.descriptor >= 0:
            if self._coordination.gate.turns_away(keys_of(args)):
                self._frontend.reply(client.id, encode(Error(f"OVERLOADED {BUSY}")))
                return
            if plain and self._pipelines is not None and self.home_of(args) is not None:
                run = partial(self._pipelines.reply_to, client, args, run)
            run = partial(self._reply_in_turn, client, keys_of(args), run)
        self._nursery.start_soon(self._answer, client.id, args[:1], run, trio.current_time() + seconds)

    async def _answer(self, number: int, name: list[bytes], run: _Run, deadline: float) -> None:
        try:
            reply = await run(max(0.0, deadline - trio.current_time()))
        except Exception:
            logger.exception("command %s of a session failed [event=internal]", name)
            reply = encode(Error("ERR internal error: see the node's log"))
        self._frontend.reply(number, reply)

    async def _reply_in_turn(self, client: Client, keys: list[bytes], run: _Run, seconds: float) -> bytes:
        gate, came = self._coordination.gate, trio.current_time()
        if why := await gate.enter(keys, seconds, lambda: client.closed):
            return encode(Error(f"OVERLOADED {why}"))
        try:
            return await run(max(SECONDS_MIN, seconds - (trio.current_time() - came)))
        finally:
            gate.leave()

    async def _tell_ages(self, client: Client, within_ms: int, seconds: float) -> bytes:
        protocol = client.protocol
        try:
            ages = await self._watermarks.reach(within_ms / 1000, seconds)
        except EverwriteError as error:
            return error_reply(error)
        return encode({region: round(age * 1000) for region, age in ages.items()}, protocol)

    async def _reply_to(
        self, client: Client, user: bytes, args: list[bytes], level: Level | None, within_ms: int, seconds: float
    ) -> bytes:
        protocol = client.protocol
        level = Level(level or client.across or client.level or self._frontend.level_of_keys(keys_of(args)))
        if level is Level.ONE and client.tracking and not _writes(args):
            level = Level.LOCAL_QUORUM  # invalidations come from the leader
        if level is Level.SERIAL and (refusal := refusal_of(args, keys_of(args))) is not None:
            return refusal
        database = 0 if key_positions(args) else client.database
        asked = _Asked(args, level, protocol, client.positions, within_ms, relay=True, user=user, database=database)
        answer = await self._run_parts(asked, seconds)
        if _writes(args):
            client.wrote_at |= self._coordination.mask_of([answer.node, *answer.others])
        if client.positions is not None:
            client.positions = self._merged(client.positions, answer.positions)
        return answer.reply

    async def _run_parts(self, asked: _Asked, seconds: float) -> _Answer:
        """Run a command at the nodes that run its keys, in parts if they are several."""
        parts, put_together = self._parts(asked.words, asked.routed_as)
        if len(parts) == 1:
            return await self._run_part(asked, seconds)
        answers = await _together(
            [partial(self._run_part, msgspec.structs.replace(asked, words=part), seconds) for part in parts]
        )
        replies = [answer.reply for answer in answers]
        failure = failure_of(replies, writes=_writes(asked.words))
        return _Answer(
            put_together(replies) if failure is None else failure,
            merge(*(answer.positions for answer in answers)),
            states=[state for answer in answers for state in answer.states],
            others=[node for answer in answers for node in (answer.node, *answer.others) if node],
            transactions=merge(*(answer.transactions for answer in answers)),
        )

    def _parts(self, args: list[bytes], level: int) -> tuple[list[list[bytes]], Callable[[Sequence[bytes]], bytes]]:
        keys = keys_of(args)
        homes = {self._homes.home_of(key) for key in keys} if self._homes is not None and _writes(args) else {None}
        if len(keys) < 2 or (len(set(self._frontend.targets(keys, level))) < 2 and len(homes) < 2):
            return [args], lambda replies: replies[0]
        return self._take_apart(args, level)

    async def _run_part(self, asked: _Asked, seconds: float) -> _Answer:
        keys, deadline = keys_of(asked.words), trio.current_time() + seconds
        try:
            if all(self._frontend.executes(key, asked.routed_as) for key in keys):
                answer = await self._carry_out(asked, seconds)
                if answer is not None:
                    return answer
                seconds = deadline - trio.current_time()
            data = await ask_for_key(
                self._coordination,
                self._remote,
                keys[0],
                SESSION,
                msgspec.msgpack.encode(self._bounded(asked, seconds)),
                writes=_writes(asked.words),
                seconds=seconds,
                level=asked.routed_as,
            )
        except EverwriteError as error:
            return _Answer(error_reply(error), {})
        finally:
            # Of the first key `ask_for_key` has told.
            for key in keys[1:] if _writes(asked.words) else ():
                self._coordination.wrote(key)
        return msgspec.msgpack.decode(data, type=_Answer)

    def _bounded(self, asked: _Asked, seconds: float) -> _Asked:
        """What another node is to carry out: at SERIAL not after this one has given it up."""
        serial = self._coordination.serial
        if asked.level != Level.SERIAL or serial is None:
            return asked
        return msgspec.structs.replace(asked, until=serial.until(seconds))

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        """Carry out a command of another node's client. Raises `Unavailable` when this node doesn't answer for it."""
        if self._frontend.is_draining:
            # A refusal, unlike an error reply, makes the caller try another replica.
            raise Unavailable("the node that serves the key is draining", required=1, alive=0)
        asked, deadline = msgspec.msgpack.decode(payload, type=_Asked), trio.current_time() + seconds * WAITED_PART
        try:
            answer = await self._carry_out(asked, seconds * WAITED_PART)
            if answer is None and self._relays(asked):
                relayed = msgspec.structs.replace(asked, relay=False)
                answer = await self._run_parts(relayed, deadline - trio.current_time())
        except (Behind, ReadTimeout, Stale, TooLargeError, Unavailable, WriteTimeout) as error:
            answer = _Answer(error_reply(error), {})
        if answer is None:
            raise Unavailable(NOT_HERE, required=1, alive=0)
        return msgspec.msgpack.encode(answer)

    def _relays(self, asked: _Asked) -> bool:
        """Whether to pass a command on: its sender cannot reach the leader, or its keys have several by now."""
        ordered = asked.routed_as is not Level.ONE
        return asked.relay and ordered and self._coordination.has_leader(keys_of(asked.words)[0])

    async def _carry_out(self, asked: _Asked, seconds: float) -> _Answer | None:
        """Run a command here, once what its session has seen is here. None: it wasn't run, as it isn't served here."""
        keys = keys_of(asked.words)
        if not all(self._frontend.executes(key, asked.routed_as) for key in keys):
            return None
        if asked.contexts or asked.after:
            seconds = await self._catch_up(asked, keys, seconds)
        if self._homes is not None and self.home_of(asked.words) is not None:
            return await self._carry_out_at_home(asked, keys, seconds)
        if self._homes is not None and _writes(asked.words) and self._homes.refuses(keys):
            raise Unavailable("the database has moved; nothing was done (required 1, alive 0)", required=1, alive=0)
        if asked.positions is None:
            left = seconds
        elif _writes(asked.words):
            left = await self.reach(asked.positions, seconds)
            self.write_after(asked.positions, keys, creates=_creates(asked.words))
        else:
            left = await self.reach_for(asked.positions, keys, seconds)
        if _is_resolve(asked.words):
            with suppress(TokenError):  # the command reports it
                left = await self.reach_for(tokens_of(self._store).decode(asked.words[2]), keys, left)
        ages = {}
        if asked.within_ms:
            begun = trio.current_time()
            ages = await self._watermarks.reach(asked.within_ms / 1000, left)
            left = max(0.0, left - (trio.current_time() - begun))
        if self._homes is not None and (asked.positions or asked.within_ms) and not _writes(asked.words):
            left = await self._check_generation(self._homes, keys, left)
        reply = await self._run(asked, keys, left)
        if reply is None:
            return None
        if not reply:
            raise no_answer(writes=_writes(asked.words))
        # What failed isn't seen: the session must not wait for what may never become of it.
        told = asked.positions is not None and not reply.startswith(b"-")
        seen = self.seen(asked.positions or {}, keys) if told else {}
        states = self._homes.beyond(asked.question) if self._homes is not None else []
        transactions = self._store.transaction_positions(states) if states else {}
        return _Answer(reply, seen, self._coordination.node, states, ages, transactions=transactions)

    async def _check_generation(self, homes: Homes, keys: list[bytes], seconds: float) -> float:
        """Refuse a read whose awaited writes may be in a newer generation of its database. Returns the seconds left."""
        deadline = trio.current_time() + seconds
        if keys and homes.table.has_database_home(keys[0]):
            if homes.table.is_outdated():  # the log that has just arrived may hold the move
                homes.refresh()
            await homes.check_generation(keys[0], seconds)
        return max(SECONDS_MIN, deadline - trio.current_time())

    async def _with_dependencies(self, homes: Homes, asked: _Asked, keys: list[bytes], seconds: float) -> _Asked:
        """A command for a remote home, with the writes of this region that it must see there."""
        follows_log = homes.follows_log(asked.words)
        shared = keys if homes.is_drained() and not follows_log else [key for key in keys if homes.home_of(key) is None]
        if shared and asked.routed_as is not Level.ONE:
            # A leader that is catching up fetches the keys for a read.
            reply = await self._remote.run_here(request_of([b"EXISTS", *shared]), Level.LOCAL_QUORUM, 2, seconds)
            if not reply or reply.startswith(b"-"):
                raise _not_done("the keys without a home could not be read in this region")
        nodes = [self._coordination.node] if follows_log else []
        return msgspec.structs.replace(
            asked,
            contexts={key: positions_in(self._store.question([key])) for key in shared},
            after=await homes.log_positions(nodes, seconds),
        )

    async def _catch_up(self, asked: _Asked, keys: list[bytes], seconds: float) -> float:
        """Get what a command of another region must see. Returns the seconds left, or raises `Unavailable`."""
        lacking = {
            key: asked.contexts[key]
            for key in keys
            if key in asked.contexts and lack_of(positions_in(self._store.question([key])), asked.contexts[key])
        }
        try:
            seconds = await self.reach(asked.after, seconds)
            return await self.reach_for(merge({}, *lacking.values()), list(lacking), seconds)
        except Behind:
            raise _not_done("earlier writes of the client's region have not reached the home region") from None

    async def _carry_out_at_home(self, asked: _Asked, keys: list[bytes], seconds: float) -> _Answer:
        """Have another region run a command, and show here what it has written there."""
        assert self._homes is not None, "there is a home"
        deadline, level = trio.current_time() + seconds, Level(asked.level)
        asked = await self._with_dependencies(self._homes, asked, keys, seconds)
        seconds = max(0.0, deadline - trio.current_time())
        asked = msgspec.structs.replace(self._bounded(asked, seconds), question=self._homes.question(keys))
        data = await self._homes.write(keys, SESSION, msgspec.msgpack.encode(asked), level, seconds)
        answer = msgspec.msgpack.decode(data, type=_Answer)
        if answer.reply.startswith(b"-NOSCRIPT") and asked.words[0].lower() == b"evalsha":
            # The call has overtaken the replication of a script that was just loaded here.
            body = Catalog(self._store).script(asked.words[1].lower())
            if body is not None:
                asked = msgspec.structs.replace(asked, words=[b"eval", body, *asked.words[2:]])
                return await self._carry_out_at_home(asked, keys, max(0.0, deadline - trio.current_time()))
        # What has failed there is told as it is: nothing of it has to show here.
        level = Level.ONE if answer.reply.startswith(b"-") else level
        await self._homes.show(keys, answer.states, level, deadline - trio.current_time(), answer.transactions)
        return answer

    async def _serve_region(self, payload: bytes, seconds: float) -> bytes:
        """Carry out another region's command, at whichever nodes of this one answer for its keys."""
        asked = msgspec.structs.replace(msgspec.msgpack.decode(payload, type=_Asked), relay=True)
        return msgspec.msgpack.encode(await self._run_parts(asked, seconds))

    async def _run(self, asked: _Asked, keys: list[bytes], seconds: float) -> bytes | None:
        """Run a command at its level; see `Remote.run_here`."""
        text, flags = request_in(asked.database, asked.words, asked.user)
        run = partial(self._remote.run_here, text, flags=flags, user=asked.user)
        across, level = self._coordination.across, Level(asked.level)
        if level is Level.SERIAL and self._coordination.serial is not None:
            until = asked.until or TIMESTAMP_MAX
            return await self._coordination.serial.operate(asked.words, seconds, asked.protocol, until=until)
        if not level.of_regions or across is None:
            return await run(level.within_region, asked.protocol, seconds)
        return await across.run(
            keys,
            seconds,
            lambda level, seconds: run(level, asked.protocol, seconds),
            writes=_writes(asked.words),
            overwrites=_overwrites(asked.words),
        )


def _not_done(why: str) -> Unavailable:
    return Unavailable(f"{why}; nothing was done: try again (required 1, alive 0)", required=1, alive=0)


def _writes(words: Sequence[bytes]) -> bool:
    return (row := row_of(words)) is not None and row.writes


def _is_resolve(words: Sequence[bytes]) -> bool:
    """Whether it is EW.RESOLVE, which has to wait for what its context names."""
    return words[0].lower() == b"ew.resolve"


def _creates(words: Sequence[bytes]) -> bool:
    """Whether a write may bring about a key that isn't there: what only takes away needs no memory."""
    return (row := row_of(words)) is not None and "denyoom" in row.flags


def _overwrites(words: Sequence[bytes]) -> dict[bytes, bytes] | None:
    """What a command writes that does the same, and answers the same, whatever its keys hold; None of any other."""
    name, options = words[0].lower(), {word.lower() for word in words[3:]}
    if name == b"mset":
        return dict(zip(words[1::2], words[2::2], strict=False))
    reads = options & {b"nx", b"xx", b"ifeq", b"ifne", b"ifdeq", b"ifdne", b"get", b"keepttl"}
    return {words[1]: words[2]} if name == b"set" and not reads else None


async def _first(*waits: Callable[[], Awaitable[None]]) -> None:
    """Return once one of several waits is over."""
    async with trio.open_nursery() as nursery:

        async def wait(each: Callable[[], Awaitable[None]]) -> None:
            await each()
            nursery.cancel_scope.cancel()

        for each in waits:
            nursery.start_soon(wait, each)


async def _together(calls: Sequence[Callable[[], Awaitable[T]]]) -> list[T]:
    """The results of several calls, in their order."""
    results: dict[int, T] = {}

    async def run(number: int, call: Callable[[], Awaitable[T]]) -> None:
        results[number] = await call()

    async with trio.open_nursery() as nursery:
        for number, call in enumerate(calls):
            nursery.start_soon(run, number, call)
    return [results[number] for number in range(len(calls))]
