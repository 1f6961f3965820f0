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

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import database_number, database_of, database_prefix, is_regional_id
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.errors import Behind, EverwriteError
from everwrite.replica.repair.read_repair import question_about
from everwrite.server.commands.handlers.command_table import has_flag, keys_of, row_of
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import RespParser
from everwrite.server.commands.scripting.catalog import Catalog, sha_of
from everwrite.server.requests.deferred.messages import Command, Origin
from everwrite.server.requests.rpc.rpc import not_done

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.rows import Row
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.sessions.causal_sessions import Sessions

__all__ = ["HomeRuns", "Trace", "keys_in", "question_for", "undeclaring"]

# A log that takes longer has a backlog.
LOG_SECONDS: Final = 0.1
ALL_DATABASES: Final = -1


@dataclass(slots=True)
class Trace:
    """The undeclared keys of commands that must see the log positions `after`; empty once these have arrived."""

    after: Mapping[int, int]
    is_home: Callable[[bytes], bool]
    is_home_database: Callable[[int], bool]
    is_foreign: Callable[[bytes], bool]  # only the client's region may write it
    crossed: bool = False  # a command has tried to
    is_barred: Callable[[bytes | None], bool] = lambda _key: False  # the client's region may not get it
    barred: bool = False
    fetched: set[bytes | None] = field(default_factory=set)  # None: all keys
    lacking: set[bytes | None] = field(default_factory=set)
    written: set[bytes] = field(default_factory=set)

    def __call__(self, used: bytes | int, writes: bool) -> bool:
        """Note the use of a key, or of all keys of the database with this id. Returns whether the run can stand."""
        key = used if isinstance(used, bytes) else None
        if self.is_barred(key):
            self.barred = True
            return False
        if writes and key is not None:
            if self.is_foreign(key):
                self.crossed = True
                return False
            self.written.add(key)
        if self.after and key not in self.fetched:
            if self.is_home(used) if isinstance(used, bytes) else self.is_home_database(used):
                return True
            self.lacking.add(key)
        return key not in self.lacking


@dataclass(slots=True, eq=False)
class HomeRuns:
    """Gets what forwarded commands depend on."""

    store: Database
    frontend: Frontend
    homes: Homes
    sessions: Sessions
    _overdue: dict[int, int] = field(default_factory=dict)  # log positions that did not arrive in time

    def runnable(self, command: Command) -> list[list[bytes]]:
        """A command, and those following it up to the first that this node cannot run."""

        def may_run(words: list[bytes]) -> bool:
            # A single EVALSHA takes along a script that has not replicated yet.
            if has_flag(words, "script_sha") and Catalog(self.store).script(words[1].lower()) is None:
                return False
            keys = keys_of(words)
            return not any(self.frontend.targets(keys, command.level)) and self.homes.home_of_all(keys) is None

        return [command.words, *takewhile(may_run, command.following if may_run(command.words) else ())]

    async def prepare(self, commands: list[list[bytes]], origin: Origin, deadline: float) -> Trace:
        """Get the declared keys, up to their contexts or else to `origin.after`. Raises `Unavailable`."""
        key_map, contexts = self.frontend.key_map, origin.contexts
        foreign = {*origin.selectable}.difference([0], origin.writable, map(key_map.view, key_map.ids))
        keys = keys_in(commands) if contexts or origin.after else []
        outside = [each for each in commands if origin.after and not self._is_home_database(_database_of(each, origin))]
        # Few scripts leave a database that has a home, so they do not wait in advance.
        after = await self._await_log(origin.after, eagerly=bool(outside))
        trace = Trace(after, self._is_home, self._is_home_database, lambda key: key_map.instance_of(key) in foreign)
        if (residency := self.homes.table.residency).active:
            withheld = [*filter(None, map(residency.withheld, origin.regions))]
            trace.is_barred = lambda key: any(key is None or key in each for each in withheld)
            trace.barred = bool(withheld) and any(map(_uses_all_keys, commands))
        if stale := [key for key in keys if key in contexts and lack_of(self._context([key]), contexts[key])]:
            await self._reach(merge({}, *(contexts[key] for key in stale)), stale, deadline)
        if trace.after:
            trace.lacking.update(key for key in keys if key not in contexts and not self._is_home(key))
            if any(map(_uses_all_keys, outside)):
                trace.lacking.add(None)
            if any(origin.code.get(name) not in (None, b"", sha) for name, sha in self.code_of(commands).items()):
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

    def _is_home(self, key: bytes) -> bool:
        """Whether no other region writes a key. A keeper's regional keys can lie in a homed database or bucket."""
        if self.frontend.key_map.instance_of(key):
            return False
        return self.homes.is_home(key) or self._is_home_database(database_of(key))

    def _is_home_database(self, database: int) -> bool:
        """Whether no other region writes any key that this id selects, which may be that of a later generation."""
        if database <= 0 or is_regional_id(database):
            return False
        prefix = database_prefix(database_number(database))
        return self.homes.table.has_database_home(prefix) and self.homes.is_home(prefix)

    async def _await_log(self, after: Mapping[int, int], *, eagerly: bool) -> Mapping[int, int]:
        """Wait briefly for log positions, unless a backlog is known. Returns them if they are still missing."""
        if eagerly and not lack_of(self.store.applied, {origin: self._overdue.get(origin, 0) for origin in after}):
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


def _queued(words: list[bytes]) -> list[list[bytes]]:
    """The commands of a transaction or group, or else the command itself."""
    if (row := row_of(words)) is not None and (row.sent_as == "exec" or row.name == "ew.group"):
        with suppress(EverwriteError):  # the transaction reports it
            return RespParser().feed(words[row.commands_at])
    return [words]


def undeclaring(words: list[bytes]) -> list[Row]:
    """The rows of a command, or of those in a transaction or group, that may use keys without naming them."""
    return [
        row
        for each in _queued(words)
        if (row := row_of(each)) is not None
        and ("routed" in row.flags or "listing" in row.flags or (each is not words and _names_database(row, each)))
    ]


def _names_database(row: Row, words: list[bytes]) -> bool:
    return row.name == "move" or (row.name == "copy" and b"db" in map(bytes.lower, words[3:]))


def _database_of(words: list[bytes], origin: Origin) -> int:
    """The id of the one database that a command names, as its client's region selects it; else `ALL_DATABASES`."""
    keys = keys_of(words)
    leaves = any(each[0].lower() in (b"select", b"flushall", b"swapdb") for each in _queued(words) if each)
    if leaves or len(databases := {*map(database_of, keys)}) != 1:
        return ALL_DATABASES
    return origin.selectable[database_number(databases.pop())]


def _uses_all_keys(words: list[bytes]) -> bool:
    return any("@keyspace" in row.categories and not row.keys for row in undeclaring(words))


def question_for(commands: Iterable[list[bytes]]) -> bytes:
    """The `Command.question` of a node that has none of these commands' keys."""
    return b"".join(question_about(key, {}) for key in keys_in(commands))


def keys_in(commands: Iterable[list[bytes]]) -> list[bytes]:
    """The distinct keys of some commands."""
    return [*dict.fromkeys(key for words in commands for key in keys_of(words))]
