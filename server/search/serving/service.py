"""Search as a service of a node: the handlers of its commands, and background indexing.

Until the first index or search command it only polls the definitions, and has loaded no library.
"""

from __future__ import annotations

import importlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.database_keys import database_number
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import GROUP_OF
from everwrite.server.commands.handlers.index_catalog import flushed_indexes, index_records
from everwrite.server.commands.resp.arguments import LATER, CommandError, shown
from everwrite.server.commands.resp.resp import Raw
from everwrite.server.common.util.cadence import IDLE_SECONDS, next_beat, next_poll, poll_interval
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.search.serving.scheduler import SLICE_SECONDS, Scheduler, reply_for

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.indexing.indexes import Entry, Indexes
    from everwrite.server.search.serving.commands import Commands
    from everwrite.server.search.serving.host import SearchHost

__all__ = ["Search"]

# While keys change, they are indexed this often, and so while they are still in the memtable.
BUSY_SECONDS: Final = 0.01
# Above this many queued keys the slices grow and have no pauses, which slows writers down to the rate of indexing.
BACKLOG_KEYS: Final = 2000
SLICE_SECONDS_MAX: Final = 0.02
QUERY_BYTES_MIN: Final = 64 << 20
NOT_UPGRADED: Final = (
    "ERR search needs release 0.5 on all nodes: run `everwrite upgrade finalize`, "
    "or in a new cluster wait until all regions have met"
)

_Task = Callable[[], Awaitable[bytes | None]]


class Search:
    """`handlers` are those for `Control`."""

    def __init__(self, host: SearchHost) -> None:
        self._host = host
        self._scheduler = Scheduler(max(host.index_bytes // 4, QUERY_BYTES_MIN))
        self._commands: Commands | None = None
        self._loaded, self._load_error = trio.Event(), ""
        self._send, self._receive = trio.open_memory_channel[tuple[int, _Task, bytes]](math.inf)
        self.handlers = {row.name: self._handle for row, group in GROUP_OF.items() if group == "search" and not row.run}
        self.handlers["ft._list"] = self._list

    # -- status

    @property
    def _entries(self) -> list[Entry]:
        return list(self._commands.indexes.entries.values()) if self._commands else []

    def _unstarted(self) -> list[tuple[int, bytes]]:
        """The database number and the name of each index that is defined, but has no entry yet."""
        started = {(database_number(each.database), each.name) for each in self._entries}
        selectable = {*map(database_number, self._host.frontend.databases)}
        with suppress(EverwriteError):  # the status must still answer
            return [each for each in index_records(self._host.store) if each[0] in selectable and each not in started]
        return []

    def memory_bytes(self) -> int:
        """The estimated memory of indexes and running queries."""
        return self._scheduler.memory.used + (self._commands.indexes.size_bytes if self._commands else 0)

    def failures(self) -> list[tuple[int, str, str]]:
        """The indexes that this node cannot keep up to date: the database number, the name and the error reply."""
        if self._load_error:
            return [(number, shown(name), self._load_error) for number, name in self._unstarted()]
        return [(database_number(each.database), shown(each.name), each.error) for each in self._entries if each.error]

    def statistics(self) -> dict[str, int]:
        """Gauges of this node's indexes."""
        indexers = [each.indexer for each in self._entries if each.indexer is not None]
        unstarted = len(self._unstarted())
        return {
            "search_indexes": len(self._entries) + unstarted,
            "search_indexes_building": (0 if self._load_error else unstarted)
            + sum(each.is_scanning for each in indexers),
            "search_indexes_failed": len(self.failures()),
            "search_documents": sum(len(each.index.live) for each in indexers),
            "search_documents_rejected": sum(len(each.index.failed) for each in indexers),
            "search_documents_queued": sum(len(each.queued) for each in indexers),
            "search_index_bytes": sum(each.size_bytes for each in indexers),
            "search_index_bytes_max": self._host.index_bytes,
        }

    # -- commands

    def _handle(self, client: Client, command: list[bytes]) -> object:
        if not self._host.is_upgraded():
            raise CommandError(NOT_UPGRADED)
        if self._commands is None:
            return self._later(client, partial(self._begin_first, client, command))
        outcome = self._commands.begin(client, command)
        return (
            Raw(outcome) if isinstance(outcome, bytes) else LATER if outcome is None else self._later(client, outcome)
        )

    def _list(self, client: Client, command: list[bytes]) -> object:
        """Tools probe with FT._LIST, so it loads nothing. A change of the definitions waits for all live nodes."""
        return [name for number, name in index_records(self._host.store) if number == database_number(client.database)]

    def _later(self, client: Client, task: _Task) -> object:
        self._send.send_nowait((client.id, task, CALLER.get()))
        return LATER

    async def _begin_first(self, client: Client, command: list[bytes]) -> bytes | None:
        commands = await self._load()
        outcome = None if client.closed else commands.begin(client, command)
        return await outcome() if callable(outcome) else outcome

    async def _finish(self, client_id: int, task: _Task) -> None:
        try:
            reply = await task()
        except Exception as error:  # it becomes the reply
            reply = reply_for(error, writes=True)
        if reply is not None:
            self._host.frontend.reply(client_id, reply)

    async def drop_flushed(self, client: Client, databases: list[int]) -> None:
        """Drop the indexes of databases that a sweep has flushed. Raises `CommandError`."""
        host = self._host
        if host.residency.barred is None:
            for (number, name), record in flushed_indexes(host.store, host.frontend.key_map, databases).items():
                await host.put_index(client, number, name, record, b"")

    # -- background work

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            for task in (self._scheduler.run, self._follow_definitions, self._keep_indexing):
                nursery.start_soon(task)
            async for client_id, work, caller in self._receive:
                call_for(caller, nursery.start_soon, self._finish, client_id, work)

    async def _load(self) -> Commands:
        logging.getLogger("faiss").setLevel(logging.WARNING)  # it logs each CPU variant that it tries
        try:
            module = await trio.to_thread.run_sync(importlib.import_module, "everwrite.server.search.serving.commands")
        except Exception as error:
            # Definitions replicate, so a broken library must not end the node at each start.
            self._load_error = f"ERR the libraries of search cannot be loaded: {error}; reinstall them, and restart"
            raise CommandError(self._load_error) from None
        self._load_error = ""
        self._commands = commands = self._commands or module.Commands(self._host, self._scheduler)
        self._loaded.set()
        return commands

    async def _follow_definitions(self) -> None:
        while True:
            with suppress(EverwriteError, CommandError):  # the status reports both
                if self._commands is None and not self._load_error and index_records(self._host.store):
                    await self._load()
                if self._commands is not None:
                    self._commands.indexes.follow(index_records(self._host.store))
            await next_poll(IDLE_SECONDS)

    async def _keep_indexing(self) -> None:
        await self._loaded.wait()
        assert self._commands is not None
        indexes, changes = self._commands.indexes, -1
        while True:
            seconds = _slice_seconds(indexes)
            pause = SLICE_SECONDS / 2 * max(self._host.pace.slowdown(trio.current_time()), 1)
            if indexes.update(time.monotonic() + seconds):
                await trio.sleep(pause if seconds == SLICE_SECONDS else 0)
            elif indexes.update(time.monotonic() + SLICE_SECONDS, optimize=True):
                await trio.sleep(pause)
            elif indexes.entries and changes != (changes := self._host.store.user_changes):
                await next_beat(BUSY_SECONDS)
            else:
                await next_beat(poll_interval(busy=bool(indexes.entries)))


def _slice_seconds(indexes: Indexes) -> float:
    queued = sum(len(each.indexer.queued) for each in indexes.entries.values() if each.indexer is not None)
    return min(SLICE_SECONDS * max(queued / BACKLOG_KEYS, 1), SLICE_SECONDS_MAX)
