"""Takes commands from the reactor, HTTP and peers, and hands each part back to the reactor to be routed.

A part that waits for nothing runs on a virtual connection like a client's command. Any other part travels through the
same forward queue as a call (`Remote.route`), and `Stages` runs it at the node that the reactor has chosen.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import is_regional_id
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.commands.handlers.command_table import has_flag, is_write, key_positions, keys_of, row_of
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.fair_shares import host_of
from everwrite.server.common.util.spawning import map_concurrently, spawn
from everwrite.server.replication.protocol.wire.request_kinds import ELSEWHERE, HOME, HOME_PIPELINE, SESSION
from everwrite.server.requests.deferred.elsewhere import Elsewhere
from everwrite.server.requests.deferred.messages import Answer, Command, failed
from everwrite.server.requests.deferred.splitting import Split
from everwrite.server.requests.overload.admission_queue import BUSY
from everwrite.server.requests.quorum.serial import refusal_of
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.requests.rpc.rpc import no_answer, seconds_until

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.deferred.stages import Stages

__all__ = ["Intake", "Result"]

logger = logging.getLogger("everwrite.sessions")

# The fraction of another node's timeout that this node may use, so that an error still reaches it in time.
WAITED_PART: Final = 0.9


class Result(NamedTuple):
    """The reply to a command in RESP3, the session's positions after it, and the ages of `Answer`."""

    reply: bytes
    positions: dict[int, int] | None
    ages: Mapping[str, float] = {}


class Intake:
    """Admits and splits deferred commands. `timeout_seconds` is the default timeout of one."""

    def __init__(self, stages: Stages, timeout_seconds: float, elsewhere: Elsewhere | None = None) -> None:
        self._elsewhere = elsewhere
        self._stages, self._timeout_seconds = stages, timeout_seconds
        self._frontend, self._coordination, self._remote = stages.frontend, stages.coordination, stages.remote
        self.sessions, self._forwarder = stages.sessions, stages.home_calls.forwarder
        self.home_of, self.held_by = stages.home_of, stages.sessions.fetches.held_by
        self._nursery: trio.Nursery | None = None
        self._remote.servers[SESSION] = self._serve
        self._remote.servers[HOME] = partial(stages.home_calls.previous.serve, self._serve_homed)
        self._remote.servers[HOME_PIPELINE] = stages.home_calls.previous.serve_pipeline
        if elsewhere is not None:
            self._remote.servers[ELSEWHERE] = partial(elsewhere.serve, self._serve_region)

    async def run(self) -> None:
        """Host the commands' tasks, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._stages.sessions.fetches.run()

    # -- HTTP

    def submit(self, words: Sequence[bytes], level: Level, done: Callable[[bytes], object], *, cached: bool) -> bool:
        """Queue a command without a session for the reactor, which calls `done` with its reply in RESP3; see `flush`.

        Returns False, with nothing done, if the command needs the task of `execute`. `cached`: see `Remote.submit`.
        """
        if self._waits(words, level):
            return False

        def answered(reply: bytes) -> None:
            done(reply or error_reply(no_answer(writes=is_write(words))))

        self._remote.submit(request_of(words), level, self._timeout_seconds, answered, cached=cached)
        return True

    def flush(self) -> None:
        """Run the commands that were submitted, in one round of the reactor."""
        # During a write stall a tick would block the event loop; `serve_frontend` waits instead.
        (self._frontend.wake_up if self._stages.store.crowded else self._frontend.serve)()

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

        `within_ms`: a staleness bound. `cached`: see `Remote.submit`.
        """
        if positions is None and not within_ms:
            send, receive = trio.open_memory_channel[bytes](1)
            if self.submit(words, level, send.send_nowait, cached=cached):
                self.flush()
                return Result(await receive.receive(), None)
        command = Command(list(words), level, 3, positions, within_ms, relay=True)
        answer = await self._route(command, trio.current_time() + self._timeout_seconds)
        ages = answer.ages
        if within_ms and not ages:  # the answer to a split or failed command has none
            ages = dict.fromkeys(self._stages.watermarks.ages(), within_ms / 1000)
        seen = None if positions is None else self._stages.sessions.merged(positions, answer.positions)
        return Result(answer.reply, seen, ages)

    # -- Redis

    def __call__(self, client: Client, args: list[bytes], level: Level | None = None, /, *, within_ms: int = 0) -> None:
        """Start a client's command, at `level` if given. The client gets its reply later, by `Frontend.reply`."""
        deadline = trio.current_time() + client.take_patience(self._timeout_seconds)
        if not args:
            self._start(client, [], partial(self._tell_ages, client.protocol, within_ms), deadline)
            return
        client.use_bypass()
        keys = keys_of(args)
        level = Level(level or client.across or client.level or self._frontend.level_of_keys(keys))
        if level is Level.ONE and client.tracking and not is_write(args):
            level = Level.LOCAL_QUORUM  # invalidations come from the leader
        view, row = self._frontend.key_map.view(client.database), row_of(args)
        # A script without keys still uses the client's regional keys.
        database = 0 if key_positions(args) else view if row is not None and row.keys else client.database
        command = Command(
            args, level, client.protocol, client.positions, within_ms,
            relay=True, user=client.user, database=database, view=view if is_regional_id(view) else 0,
        )  # fmt: skip
        homes = self._stages.homes
        if self._frontend.levels.home_to_order(args, database):
            client.wrote_away |= self._forwarder.leaders.mask_of({homes.table.order_home_of(keys)})
        elif is_write(args) and homes.table.routes():
            client.wrote_away |= self._forwarder.leaders.mask_of({*map(homes.home_of, keys)})
        waits = command.positions is not None or within_ms or self._waits(args, level)
        if not waits and (split := self._split(command, isolate=True)):
            self._scatter(client, split, level, deadline)
        else:
            # A command that another node has passed on must not queue behind those that may be waiting for it.
            gated = keys if client.descriptor >= 0 else []
            self._start(client, gated, partial(self._reply_to, client, command), deadline)

    def _scatter(self, client: Client, split: Split, level: Level, deadline: float) -> None:
        replies: dict[int, bytes] = {}

        def done(index: int, reply: bytes, wrote_at: int) -> None:
            replies[index] = reply
            client.wrote_at |= wrote_at
            if len(replies) == len(split.parts):
                self._frontend.reply(client.id, split.combine([replies[at] for at in sorted(replies)]))

        seconds = seconds_until(deadline)
        for index, words in enumerate(split.parts):
            self._remote.run_commands(request_of(words), level, client.protocol, seconds, partial(done, index))

    def _start(
        self, client: Client, keys: list[bytes], run: Callable[[float], Awaitable[bytes]], deadline: float
    ) -> None:
        """Reply with the result of `run(deadline)`, which admission control holds back unless there are no `keys`."""
        gate, reply = self._coordination.gate, partial(self._frontend.reply, client.id)
        host = host_of(client.address) if keys else ""

        async def answer() -> None:
            if keys and (why := await gate.enter(keys, seconds_until(deadline), lambda: client.closed, host)):
                reply(encode(Error(f"OVERLOADED {why}")))
                return
            try:
                data = await run(deadline)
            except EverwriteError as error:
                data = error_reply(error)
            except Exception:
                logger.exception("a deferred command failed [event=internal]")
                data = encode(Error("ERR internal error: see the node's log"))
            finally:
                if keys:
                    gate.leave()
            reply(data)

        if self._nursery is None:
            reply(encode(Error("LOADING this node is starting; nothing was done")))
        elif keys and gate.turns_away(keys, host):
            reply(encode(Error(f"OVERLOADED {BUSY}")))
        else:
            spawn(self._nursery, answer)

    async def _tell_ages(self, protocol: int, within_ms: int, deadline: float) -> bytes:
        ages = await self._stages.watermarks.reach(within_ms / 1000, seconds_until(deadline))
        return encode({region: round(age * 1000) for region, age in ages.items()}, protocol)

    async def _reply_to(self, client: Client, command: Command, deadline: float) -> bytes:
        answer = await self._route(command, deadline)
        if is_write(command.words):
            client.wrote_at |= self._coordination.mask_of([answer.node, *answer.others])
        if client.positions is not None:
            client.positions = self._stages.sessions.merged(client.positions, answer.positions)
        return answer.reply

    # -- peers

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        """Run a command of another node's client. Raises `Unavailable`, so that its reactor tries another node."""
        if self._frontend.is_draining:
            raise Unavailable("the node that serves the key is draining", required=1, alive=0)
        command, deadline = msgspec.msgpack.decode(payload, type=Command), trio.current_time() + seconds * WAITED_PART
        if (answer := await self._stages.run(command, deadline)) is None:
            # Its sender cannot reach the leader, or its keys have several by now.
            relays = command.relay and command.level.routed_as is not Level.ONE
            if not (relays and self._coordination.has_leader(keys_of(command.words)[0])):
                raise Unavailable("this node does not serve the key", required=1, alive=0)
            answer = await self._route(replace(command, relay=False), deadline)
        return msgspec.msgpack.encode(answer)

    async def _serve_homed(self, payload: bytes, seconds: float) -> bytes:
        """Run a homed write of release 0.6. Empty: it was not run, because this region may not write it."""
        is_away = self.home_of(msgspec.msgpack.decode(payload, type=Command)) is not None
        return b"" if is_away else await self._serve_region(payload, seconds)

    async def _serve_region(self, payload: bytes, seconds: float) -> bytes:
        command = replace(msgspec.msgpack.decode(payload, type=Command), relay=True)
        return msgspec.msgpack.encode(await self._route(command, trio.current_time() + seconds))

    # -- parts

    def _waits(self, words: Sequence[bytes], level: Level) -> bool:
        if level.of_regions or has_flag(words, "resolves"):
            return True
        if self._elsewhere is not None and self._elsewhere.takes(words):
            return True
        return not self._forwarder.is_enabled and self._forwarder.home_for(words, level) is not None

    def _split(self, command: Command, *, isolate: bool = False) -> Split | None:
        """Split by node and home. None: the command is not divisible.

        Keys without a node stay together, as they may be waiting for one leader. With `isolate` each fails alone.
        """
        if (row := row_of(command.words)) is None or row.split is None:
            return None
        keys, home_of = keys_of(command.words), self._stages.homes.home_of
        writes = row.writes and self._forwarder.is_enabled
        targets = zip(keys, self._frontend.cluster.targets(keys, command.level.routed_as, writes=writes), strict=True)
        places = [key if isolate and to < 0 else (to, row.writes and home_of(key)) for key, to in targets]
        return Split(command.words, places)

    async def _route(self, command: Command, deadline: float) -> Answer:
        if self._elsewhere is not None and self._elsewhere.takes(command.words):
            return await self._elsewhere.send(self._stages.bounded(command, deadline), deadline)
        if command.level is Level.SERIAL and (refusal := refusal_of(command.words, keys_of(command.words))):
            return Answer(refusal, {})
        if (split := self._split(command)) is None or len(split.parts) == 1:
            return await self._route_part(command, deadline)
        parts = [replace(command, words=words) for words in split.parts]
        answers = await map_concurrently(lambda part: self._route_part(part, deadline), parts)
        return Answer(
            split.combine([answer.reply for answer in answers]),
            merge(*(answer.positions for answer in answers)),
            others=[node for answer in answers for node in (answer.node, *answer.others) if node],
            transactions=merge(*(answer.transactions for answer in answers)),
        )

    async def _route_part(self, command: Command, deadline: float) -> Answer:
        if self._forwarder.is_enabled and self.home_of(command) is not None:
            try:
                answer = await self._stages.home_calls.send(self._stages.bounded(command, deadline), deadline)
            except EverwriteError as error:
                answer = failed(command, error)
            if answer is not None:
                for key in keys_of(command.words):
                    self._coordination.wrote(key)
                return answer
        if (answer := await self._stages.run(command, deadline)) is not None:
            return answer
        keys, writes, level = keys_of(command.words), is_write(command.words), self._stages.routed_as(command)
        payload, seconds = msgspec.msgpack.encode(self._stages.bounded(command, deadline)), seconds_until(deadline)
        try:
            data = await self._remote.route(keys[0], SESSION, payload, writes=writes, seconds=seconds, level=level)
        except EverwriteError as error:
            return failed(command, error)
        finally:
            for key in keys[1:] if writes else ():  # the reactor knows only the first
                self._coordination.wrote(key)
        return msgspec.msgpack.decode(data, type=Answer)
