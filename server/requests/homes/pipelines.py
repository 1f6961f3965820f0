"""Pipelined commands for a remote home, sent as one batch.

The client's node sends the command that it was handed together with those behind it. The home runs them in order, as
consecutive runs at the leaders of their keys, and answers for a prefix of the batch. The client's node shows the keys'
states in its region, and only then removes the answered commands from the client's input.

Invariant: a command without a reply was not run, and neither was any behind it. It stays in the input, so whatever a
batch cannot do is left to the path of single commands.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.errors import EverwriteError, Unavailable, WriteTimeout
from everwrite.replica.read_repair import question_about
from everwrite.server.commands.handlers.command_table import key_positions, keys_of, row_of
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.request_kinds import HOME_PIPELINE
from everwrite.server.requests.homes.homes import THERE_PART
from everwrite.server.requests.quorum.error_replies import error_reply
from everwrite.server.requests.quorum.remote import ask_for_key, request_of
from everwrite.server.requests.quorum.rpc import InTurn, Request, call_peers, no_answer
from everwrite.server.requests.reactor.pipelined import split_replies

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.remote import Remote
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["Pipelines"]

COMMANDS_MAX: Final = 1024
# Of a batch's commands, and of the replies and states after which the home starts no further run.
BYTES_MAX: Final = 1 << 20
# Runs grow from this length, so that large replies end a batch early.
FIRST_RUN_COMMANDS: Final = 16
# Of its time, the part in which the home starts runs.
STARTING_PART: Final = 0.25
# How long a batch waits for the log. Its first command then runs alone, which can fetch its keys.
LOG_SECONDS: Final = 0.1
_SHOWN: Final = b"\1"

_Words = list[bytes]


class _Batch(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=1):
    """Commands with stored keys. `is_run`: a node of the home has sent them to the leader of all their keys.

    `after`: the `Homes.log_positions` that the leader applies first.
    """

    commands: list[_Words]
    level: Level
    protocol: int
    user: bytes
    is_run: bool = False
    after: dict[int, int] = {}


class _Show(msgspec.Struct, array_like=True, frozen=True, tag_field="kind", tag=2):
    """To the leader of `keys` in the client's region: the arguments of `Homes.show`."""

    keys: list[bytes]
    states: list[bytes]
    level: Level
    transactions: dict[int, int]


class _Done(msgspec.Struct, array_like=True):
    """The replies to the first commands of a batch, the small states of their keys, and the positions these need."""

    replies: list[bytes] = []
    states: dict[bytes, list[bytes]] = {}
    transactions: dict[int, int] = {}

    @property
    def size(self) -> int:
        return sum(map(len, self.replies)) + sum(len(state) for each in self.states.values() for state in each)


_REQUESTS: Final = msgspec.msgpack.Decoder(_Batch | _Show)
_DONE: Final = msgspec.msgpack.Decoder(_Done)


class Pipelines:
    """Sends and serves batches. `regions()` gives the nodes of other regions that take them over a direct link."""

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        homes: Homes,
        coordination: Coordination,
        remote: Remote,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
    ) -> None:
        self._store, self._frontend, self._homes = store, frontend, homes
        self._coordination, self._remote, self._regions = coordination, remote, regions
        remote.servers[HOME_PIPELINE] = self._serve

    # -- at the client's node

    async def reply_to(
        self, client: Client, words: _Words, alone: Callable[[float], Awaitable[bytes]], seconds: float
    ) -> bytes:
        """The replies to a client's command and to those that went with it. `alone(seconds)` runs it by itself."""
        began, keys = trio.current_time(), keys_of(words)
        home, level = self._homes.home_of(keys[0]), self._level_of(client, keys)

        def joins(command: _Words) -> bool:
            keys = keys_of(command)
            return (
                bool(key_positions(command))
                and command[0].lower() != b"ew.resolve"  # it waits for its context
                and all(self._homes.home_of(key) == home for key in keys)
                and self._level_of(client, keys) is level
                and min(self._frontend.targets(keys, level)) >= 0  # or this region could not show the result
            )

        if home is None or level.of_regions or not self._frontend.pipelined.peek(client, 1, BYTES_MAX):
            return await alone(seconds)
        if not (nodes := self._regions().get(home)) or not joins(words):
            return await alone(seconds)
        peeked = self._frontend.pipelined.peek(client, COMMANDS_MAX - 1, BYTES_MAX)
        commands = [words, *takewhile(joins, (command for command, _ in peeked))]
        done = _Done()
        if len(commands) > 1:
            with suppress(Unavailable):
                after = await self._log_positions(commands, level, seconds * STARTING_PART)
                self._homes.round_trips[home] += 1
                batch = _Batch(commands, level, client.protocol, client.user, after=after)
                left = began + seconds - trio.current_time()
                done = await self._send(batch, self._remote.choice.in_order(began, nodes, keys[0]), left)
        if not done.replies:
            return await alone(max(0.001, began + seconds - trio.current_time()))
        commands = commands[: len(done.replies)]
        writes = [*filter(_writes, commands)]
        self._homes.writes[home] += len(writes)
        self._homes.seconds[home] += len(writes) * (trio.current_time() - began)
        replies = await self._show(commands, done, level, began + seconds)
        for key in _keys(writes):
            self._coordination.wrote(key)
        if len(replies) > 1:
            self._frontend.pipelined.consume(client, len(replies) - 1, peeked[len(replies) - 2][1])
        return b"".join(replies)

    async def _log_positions(self, commands: list[_Words], level: Level, seconds: float) -> dict[int, int]:
        following = commands if self._homes.is_drained() else filter(self._homes.follows_log, commands)
        leaders = {*self._frontend.targets(_keys(following), level)}
        return await self._homes.log_positions([self._coordination.name_of(each) for each in leaders], seconds)

    def _level_of(self, client: Client, keys: list[bytes]) -> Level:
        return Level(client.across or client.level or self._frontend.level_of_keys(keys))

    async def _send(self, batch: _Batch, nodes: Sequence[str], seconds: float) -> _Done:
        """Have one of the nodes run a batch, at most once."""
        request = Request(self._remote.ask, HOME_PIPELINE, msgspec.msgpack.encode(batch), _DONE.decode)
        replies = await call_peers(request, InTurn(lambda: nodes, idempotent=False), trio.current_time() + seconds)
        if replies.first is not None:
            return replies.first
        return _Done(_unknown(batch.commands) if replies.maybe_executed else [])

    async def _show(self, commands: list[_Words], done: _Done, level: Level, deadline: float) -> list[bytes]:
        """Show the states in this region. Returns the replies, with an error for each write that is not shown."""
        by_leader: defaultdict[int, list[bytes]] = defaultdict(list)
        for key, leader in zip(done.states, self._frontend.targets(list(done.states), level), strict=True):
            by_leader[leader].append(key)
        unshown: set[bytes] = set()

        async def show(keys: list[bytes]) -> None:
            states = [state for key in keys for state in done.states[key]]
            payload = msgspec.msgpack.encode(_Show(keys, states, level, done.transactions))
            seconds = max(0.0, deadline - trio.current_time())
            try:
                answer = await ask_for_key(
                    self._coordination, self._remote, keys[0], HOME_PIPELINE, payload,
                    writes=False, seconds=seconds, level=level,
                )  # fmt: skip
            except EverwriteError:
                answer = b""
            if answer != _SHOWN and level is not Level.ONE:
                unshown.update(keys)

        async with trio.open_nursery() as nursery:
            for keys in by_leader.values():
                nursery.start_soon(show, keys)
        if not unshown:
            return done.replies
        late = WriteTimeout(
            "written in the home region of the key, but too few local replicas acknowledged it in time: others may "
            "read the old value here until it has replicated (received 0, required 1)",
            received=0, required=1,
        )  # fmt: skip
        return [
            error_reply(late)
            if _writes(words) and unshown.intersection(keys_of(words)) and reply[:1] != b"-"
            else reply
            for words, reply in zip(commands, done.replies, strict=True)
        ]

    # -- at other nodes

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        asked = _REQUESTS.decode(payload)
        if isinstance(asked, _Batch):
            run = self._run_here if asked.is_run else self._run_in_order
            return msgspec.msgpack.encode(await run(asked, seconds * THERE_PART))
        if not all(map(self._coordination.serves, asked.keys)):
            raise Unavailable("this node does not serve the key", required=1, alive=0)
        await self._homes.show(asked.keys, asked.states, asked.level, seconds * THERE_PART, asked.transactions)
        return _SHOWN

    async def _run_in_order(self, batch: _Batch, seconds: float) -> _Done:
        began, done, length, size = trio.current_time(), _Done(), FIRST_RUN_COMMANDS, 0
        while size < BYTES_MAX and (elapsed := trio.current_time() - began) <= seconds * STARTING_PART:
            leader, commands = self._next_run(batch.commands[len(done.replies) :][:length], batch.level)
            if not commands:
                break
            run = replace(batch, commands=commands, is_run=True)
            if leader == 0:
                part = await self._run_here(run, seconds - elapsed)
            else:
                part = await self._send(run, [self._coordination.name_of(leader)], seconds - elapsed)
            done.replies += part.replies
            done.states |= part.states
            done.transactions = merge(done.transactions, part.transactions)
            if len(part.replies) < len(commands) or not part.states:
                break
            size += part.size
            length = max(1, min(4 * len(commands) + FIRST_RUN_COMMANDS, BYTES_MAX * len(commands) // part.size))
        return done

    def _next_run(self, commands: list[_Words], level: Level) -> tuple[int, list[_Words]]:
        """The member that runs the first command, and the commands up to the first that it does not run."""
        leader = self._frontend.targets(keys_of(commands[0]), level)[0] if commands else -1
        if leader < 0:
            return leader, []
        return leader, [
            *takewhile(lambda words: {*self._frontend.targets(keys_of(words), level)} == {leader}, commands)
        ]

    async def _run_here(self, run: _Batch, seconds: float) -> _Done:
        catalog, deadline = Catalog(self._store), trio.current_time() + seconds
        if run.after and not await self._homes.reaches(run.after, min(LOG_SECONDS, seconds * STARTING_PART)):
            return _Done()
        seconds = max(0.001, deadline - trio.current_time())

        def may_run(words: _Words) -> bool:
            # A single EVALSHA takes along a script that has not replicated yet.
            if words[0].lower() in (b"evalsha", b"evalsha_ro") and catalog.script(words[1].lower()) is None:
                return False
            keys = keys_of(words)
            if self._homes.home_of_all(keys) is not None or self._homes.refuses(keys):
                return False
            return all(self._frontend.executes(key, run.level) for key in keys)

        if self._frontend.is_draining or not (commands := [*takewhile(may_run, run.commands)]):
            return _Done()
        text = b"".join(map(request_of, commands))
        data, refused = await self._remote.run_pipeline(text, run.level, run.protocol, seconds, user=run.user)
        replies = split_replies(data)
        if not refused:
            replies += _unknown(commands[len(replies) :])
        states = {key: self._homes.beyond(question_about(key, {})) for key in _keys(commands[: len(replies)])}
        return _Done(replies, states, self._store.transaction_positions([s for each in states.values() for s in each]))


def _writes(words: _Words) -> bool:
    return (row := row_of(words)) is not None and row.writes


def _keys(commands: Iterable[_Words]) -> list[bytes]:
    return [*dict.fromkeys(key for words in commands for key in keys_of(words))]


def _unknown(commands: Iterable[_Words]) -> list[bytes]:
    return [error_reply(no_answer(writes=_writes(words))) for words in commands]
