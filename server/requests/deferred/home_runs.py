"""Running another region's commands at their home.

They must see that region's earlier writes to keys that have no home here. These usually arrive with its log. Behind a
backlog the home fetches the keys instead: the declared ones first, and the others when a run has used them, which is
then rolled back and repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import database_number
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import Behind, EverwriteError, Unavailable
from everwrite.replica.read_repair import question_about
from everwrite.server.commands.handlers.command_table import has_flag, is_write, keys_of, row_of
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import RespParser
from everwrite.server.commands.scripting.catalog import Catalog, sha_of
from everwrite.server.replication.protocol.request_kinds import HOME_PIPELINE
from everwrite.server.requests.deferred.messages import Batch, Command, Done
from everwrite.server.requests.quorum.error_replies import error_reply
from everwrite.server.requests.quorum.remote import Remote, request_of
from everwrite.server.requests.quorum.repair_waits import read_repaired
from everwrite.server.requests.quorum.rpc import InTurn, Request, call_peers, no_answer, not_done, seconds_until
from everwrite.server.requests.reactor.pipelined import split_replies

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.rows import Row
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.sessions.causal_sessions import Sessions

__all__ = ["BYTES_MAX", "HomeRuns", "Trace", "keys_in", "undeclaring"]

# Of a batch's commands, and of the replies and states after which the home starts no further run.
BYTES_MAX: Final = 1 << 20
# Runs grow from this length, so that large replies end a batch early.
FIRST_RUN_COMMANDS: Final = 16
# Of a batch's time, the part in which the home starts runs.
STARTING_PART: Final = 0.25
# A log that takes longer has a backlog.
LOG_SECONDS: Final = 0.1
_DONE: Final = msgspec.msgpack.Decoder(Done)


@dataclass(slots=True)
class Trace:
    """The undeclared keys of commands that must see the log positions `after`; empty once these have arrived."""

    after: Mapping[int, int]
    is_home: Callable[[bytes], bool]
    is_foreign: Callable[[bytes], object] = lambda _key: False  # only the client's region may write it
    crossed: bool = False  # a command has tried to
    fetched: set[bytes | None] = field(default_factory=set)
    lacking: set[bytes | None] = field(default_factory=set)
    written: set[bytes] = field(default_factory=set)

    def __call__(self, key: bytes | None, writes: bool) -> bool:
        """Note the use of a key (None: of all keys). Returns whether the run can stand."""
        if writes and key is not None:
            if self.is_foreign(key):
                self.crossed = True
                return False
            self.written.add(key)
        if self.after and key not in self.fetched and (key is None or not self.is_home(key)):
            self.lacking.add(key)
        return key not in self.lacking


@dataclass(slots=True, eq=False)
class HomeRuns:
    """Gets what forwarded commands depend on, and runs their batches. `name_of` names a member by its number."""

    store: Database
    frontend: Frontend
    remote: Remote
    homes: Homes
    sessions: Sessions
    name_of: Callable[[int], str]
    _overdue: dict[int, int] = field(default_factory=dict)  # log positions that did not arrive in time

    async def prepare(
        self,
        commands: list[list[bytes]],
        request: Command | Batch,
        contexts: Mapping[bytes, Mapping[int, int]],
        deadline: float,
    ) -> Trace:
        """Get the declared keys, up to their `contexts` or else to `request.after`. Raises `Unavailable`."""
        trace = Trace(await self._await_log(request.after), self.homes.is_home)
        own_view = self.frontend.key_map.view(self.frontend.databases[database_number(request.view)])
        if request.view not in (0, own_view) and not request.writes_view:
            trace.is_foreign = self.frontend.key_map.instance_of
        keys = keys_in(commands) if contexts or trace.after else []
        if stale := [key for key in keys if key in contexts and lack_of(self._context([key]), contexts[key])]:
            await self._reach(merge({}, *(contexts[key] for key in stale)), stale, deadline)
        if trace.after:
            trace.lacking.update(key for key in keys if key not in contexts and not self.homes.is_home(key))
            if any("@keyspace" in row.categories and not row.keys for each in commands for row in undeclaring(each)):
                trace.lacking.add(None)
            if any(request.code.get(name) not in (None, b"", sha) for name, sha in self.code_of(commands).items()):
                trace.lacking.add(None)  # only the log brings code
            await self.fetch(trace, deadline)
        return trace

    def code_of(self, commands: list[list[bytes]]) -> dict[bytes, bytes]:
        """The SHA-1 of each function's library and each queued script that commands name; empty if it is not here."""
        catalog, found = Catalog(self.store), dict[bytes, bytes]()
        for command in commands:
            for words in (each for each in _queued(command) if len(each) > 1):
                name = words[1].lower()
                if words is not command and has_flag(words, "script_sha"):
                    found[name] = b"" if catalog.script(name) is None else name
                elif name not in found and has_flag(words, "function_call"):
                    found[name] = b""
                    with suppress(CommandError):
                        found[name] = sha_of(catalog.library_of(name)[0])
        return found

    async def _await_log(self, after: Mapping[int, int]) -> Mapping[int, int]:
        """Wait briefly for log positions, unless a backlog is known. Returns them if they are still missing."""
        if not lack_of(self.store.applied, {origin: self._overdue.get(origin, 0) for origin in after}):
            try:
                await self.sessions.reach(after, (), trio.current_time() + LOG_SECONDS)
            except Behind:
                self._overdue.update(after)
        return after if lack_of(self.store.applied, after) else {}

    async def fetch(self, trace: Trace, deadline: float) -> bool:
        """Get the keys that a run has lacked. Returns whether there were any. Raises `Unavailable`."""
        lacking, trace.lacking = trace.lacking, set()
        if lacking:
            trace.crossed = False  # the next run may take another branch
            keys = [key for key in lacking if key is not None]
            await self._reach(trace.after, () if None in lacking else keys, deadline)
            trace.fetched |= lacking
            trace.after = trace.after if lack_of(self.store.applied, trace.after) else {}
        return bool(lacking)

    async def _reach(self, positions: Mapping[int, int], keys: Sequence[bytes], deadline: float) -> None:
        try:
            await self.sessions.reach(positions, keys, deadline)
        except Behind:
            raise not_done("earlier writes of the client's region have not reached the home region") from None

    def needed(self, states: list[bytes], trace: Trace) -> dict[int, int]:
        """The log positions that the client's region needs in order to show these states and the undeclared writes."""
        written = self._context([*trace.written]).get(self.store.origin)
        return merge(self.store.transaction_positions(states), {self.store.origin: written} if written else {})

    def _context(self, keys: list[bytes]) -> dict[int, int]:
        return positions_in(self.store.question(keys))

    # -- batches

    async def send(self, batch: Batch, nodes: Sequence[str], deadline: float) -> Done:
        """Have one of the nodes run a batch, at most once."""
        request = Request(self.remote.ask, HOME_PIPELINE, msgspec.msgpack.encode(batch), _DONE.decode)
        replies = await call_peers(request, InTurn(lambda: nodes, idempotent=False), deadline)
        return replies.first or Done(_unknown(batch.commands) if replies.maybe_executed else [])

    async def run(self, batch: Batch, deadline: float) -> Done:
        """Run the first commands of a batch in order, as consecutive runs at the leaders of their keys."""
        start_by = trio.current_time() + seconds_until(deadline) * STARTING_PART
        if batch.is_run:
            return await self._run_here(batch, start_by, deadline)
        done, length, size = Done(), FIRST_RUN_COMMANDS, 0
        while size < BYTES_MAX and trio.current_time() <= start_by:
            leader, run = self._next_run(batch, len(done.replies), length)
            if leader < 0 or not (count := len(run.commands)):
                break
            if leader == 0:
                part = await self._run_here(run, start_by, deadline)
            else:
                part = await self.send(run, [self.name_of(leader)], deadline)
            done.replies += part.replies
            done.states |= part.states
            done.transactions = merge(done.transactions, part.transactions)
            if len(part.replies) < count or not part.states:
                break
            part_size = sum(len(each) for group in (part.replies, *part.states.values()) for each in group)
            size += part_size
            length = max(1, min(4 * count + FIRST_RUN_COMMANDS, BYTES_MAX * count // part_size))
        return done

    def _next_run(self, batch: Batch, start: int, length: int) -> tuple[int, Batch]:
        """The member that runs the command at `start`, and the commands up to the first that it does not run."""
        commands, targets = batch.commands[start : start + length], self.frontend.targets
        leader = targets(keys_of(commands[0]), batch.level)[0] if commands else -1
        led = takewhile(lambda words: {*targets(keys_of(words), batch.level)} == {leader}, commands)
        return leader, replace(batch, commands=[*led], is_run=True)

    async def _run_here(self, run: Batch, start_by: float, deadline: float) -> Done:
        catalog, trace = Catalog(self.store), Trace({}, self.homes.is_home)
        replies: list[bytes] = []

        def may_run(words: list[bytes]) -> bool:
            # A single EVALSHA takes along a script that has not replicated yet.
            if has_flag(words, "script_sha") and catalog.script(words[1].lower()) is None:
                return False
            return self.homes.home_of_all(keys_of(words)) is None

        with suppress(Unavailable):
            trace = await self.prepare(run.commands, run, {}, start_by)
            while not self.frontend.is_draining and (commands := [*takewhile(may_run, run.commands[len(replies) :])]):
                text, seconds = b"".join(map(request_of, commands)), seconds_until(deadline)
                data, refused = await self.remote.run_pipeline(
                    text, run.level, run.protocol, seconds, user=run.user, trace=trace, view=run.view
                )
                found = split_replies(data)
                replies += found if refused else found + _unknown(commands[len(found) :])
                if not await self.fetch(trace, start_by):
                    break
        keys, beyond = keys_in(run.commands[: len(replies)]), self.homes.beyond
        states = await read_repaired(lambda: {k: beyond(question_about(k, {})) for k in keys}, deadline, wrote=True)
        needed = self.needed([state for each in states.values() for state in each], trace)
        return Done(replies, {key: [] for key in trace.written} | states, needed)


def _queued(words: list[bytes]) -> list[list[bytes]]:
    """The commands of a transaction, or else the command itself."""
    if (row := row_of(words)) is not None and row.sent_as == "exec":
        with suppress(EverwriteError):  # the transaction reports it
            return RespParser().feed(words[row.commands_at])
    return [words]


def undeclaring(words: list[bytes]) -> list[Row]:
    """The rows of a command, or of those in a transaction, that may use keys without naming them."""
    rows = map(row_of, _queued(words))
    return [row for row in rows if row is not None and ("routed" in row.flags or "listing" in row.flags)]


def keys_in(commands: Iterable[list[bytes]]) -> list[bytes]:
    """The distinct keys of some commands."""
    return [*dict.fromkeys(key for words in commands for key in keys_of(words))]


def _unknown(commands: Iterable[list[bytes]]) -> list[bytes]:
    return [error_reply(no_answer(writes=is_write(words))) for words in commands]
