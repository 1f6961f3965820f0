"""Search as a service of a node: the handlers of its commands, and background indexing.

Until the first index or search command it only polls the definitions, and has loaded no library.
"""

import importlib
import logging
import math
import mmap
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

import trio

from everwrite.crdt.database_keys import database_number
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.command_table import GROUP_OF
from everwrite.server.commands.handlers.index_catalog import catalog_items, flushed_indexes, index_records
from everwrite.server.commands.resp.arguments import LATER, CommandError, shown
from everwrite.server.commands.resp.resp import Raw
from everwrite.server.common.util.cadence import IDLE_SECONDS, next_beat, next_poll, poll_interval
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.search.indexing.checkpoints import Checkpoints
from everwrite.server.search.indexing.documents import LOCAL, REMOTE
from everwrite.server.search.serving.backpressure import LAG_SECONDS_MAX, Backpressure
from everwrite.server.search.serving.checkpointer import Checkpointer
from everwrite.server.search.serving.scheduler import SLICE_SECONDS, Scheduler, reply_for
from everwrite.server.search.serving.warm_up import WarmUp

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.search.indexing.indexes import Entry, Indexes
    from everwrite.server.search.serving.host import SearchHost
    from everwrite.server.search.serving.routing import Router

__all__ = ["Search"]

# While keys change, they are indexed this often, and so while they are still in the memtable.
BUSY_SECONDS: Final = 0.01
# Above this many queued keys, and while writers are slowed, the slices grow and have no pauses.
BACKLOG_KEYS: Final = 2000
SLICE_SECONDS_MAX: Final = 0.02
# The share of its time that a node may spend on polling the definitions.
POLLING_PART_MAX: Final = 1 / 200
# The libraries map about 360 MiB, most of it never used, and end the process if they cannot.
LIBRARIES_ADDRESS_BYTES: Final = 448 << 20
QUERY_BYTES_MIN: Final = 64 << 20

_Task = Callable[[], Awaitable[bytes | None]]


class Search:
    """The search service. `handlers` are for `Control`. The node attaches `warm_up` to its readiness and its leases."""

    def __init__(self, host: SearchHost) -> None:
        self._host = host
        self._scheduler = Scheduler(max(host.index_bytes // 4, QUERY_BYTES_MIN))
        self._router: Router | None = None
        self._module: Any = None
        self._loading, self._loaded, self._load_error = trio.Lock(), trio.Event(), ""
        self._send, self._receive = trio.open_memory_channel[tuple[int, _Task, bytes]](math.inf)
        self.handlers = {row.name: self._handle for row, group in GROUP_OF.items() if group == "search" and not row.run}
        self.handlers["ft._list"] = self._list
        self._checkpoints = Checkpoints(Path(host.store.path))
        self._checkpointer = Checkpointer(self._checkpoints, host.store.disk)
        self._followed: object = None  # the registers and the key map that the indexes match
        self._is_warm = False  # the indexes from before the start have their entries
        self.warm_up = WarmUp(host, self._is_building)

    # -- status

    @property
    def _entries(self) -> list[Entry]:
        return list(self._router.indexes.entries.values()) if self._router else []

    def _unstarted(self) -> list[tuple[int, bytes]]:
        """The database number and the name of each index that is defined, but has no entry yet."""
        started = {(database_number(each.database), each.name) for each in self._entries}
        selectable = {*map(database_number, self._host.frontend.databases)}
        with suppress(EverwriteError):  # the status must still answer
            return [each for each in index_records(self._host.store) if each[0] in selectable and each not in started]
        return []

    def _is_building(self) -> bool:
        """Whether queries here would wait or miss much. An index that has failed does not count."""
        with suppress(EverwriteError):
            if self._router is None:
                return not self._load_error and bool(self._unstarted())
            self._follow(indexes := self._router.indexes)
            indexers = [each.indexer for each in self._entries if each.indexer is not None and not each.error]
            indexes.read_changes()
            return bool(indexes.outdated) or any(each.is_scanning or each.queued > BACKLOG_KEYS for each in indexers)
        return False

    def memory_bytes(self) -> int:
        """The estimated memory of indexes and running queries."""
        return self._scheduler.memory.used + (self._router.indexes.size_bytes if self._router else 0)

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
            "search_documents_queued": sum(each.queued for each in indexers),
            "search_index_bytes": sum(each.size_bytes for each in indexers),
            "search_index_bytes_max": self._host.index_bytes,
        }

    def info_fields(self) -> dict[str, int]:
        """For INFO. Nodes that have restarted read `search_serving`."""
        return self.statistics() | {"search_serving": int(self._is_serving())}

    def _is_serving(self) -> bool:
        is_rebuilding = any(each.indexer and each.indexer.has_gap and not each.is_new for each in self._entries)
        return self.warm_up.is_over and self._host.is_running() and bool(self._entries) and not is_rebuilding

    # -- commands

    def _handle(self, client: Client, command: list[bytes]) -> object:
        if self._router is None:
            return self._later(client, partial(self._begin_first, client, command))
        outcome = self._router.begin(client, command)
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
        router = await self._load()
        outcome = None if client.closed else router.begin(client, command)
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

    async def forget(self, _chosen: Callable[[bytes], bool]) -> None:
        """Drop the checkpoints, cursors and parsed queries, which may have erased data. Raises `StorageError`."""
        if self._router is not None:
            self._router.cursors.expire(everything=True)
            self._router.indexes.plans.clear()
        await self._checkpointer.forget()

    # -- background work

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            for task in (self._scheduler.run, self._follow_definitions, self._keep_indexing, self._keep_checkpoints):
                nursery.start_soon(task)
            nursery.start_soon(self._warm_up)
            async for client_id, work, caller in self._receive:
                call_for(caller, nursery.start_soon, self._finish, client_id, work)

    async def _load(self) -> Router:
        try:
            async with self._loading:
                self._module = module = self._module or await trio.to_thread.run_sync(_import_libraries)
        except Exception as error:
            # Definitions replicate, so a broken library must not end the node at each start.
            advice = "raise `ulimit -v`" if isinstance(error, MemoryError) else "reinstall them"
            self._load_error = f"ERR the libraries of search cannot be loaded: {error}; {advice}, and restart"
            raise CommandError(self._load_error) from None
        self._load_error = ""
        self._router = router = self._router or module.Router(self._host, self._scheduler, self._checkpoints)
        router.indexes.is_warm = router.indexes.is_warm or self._is_warm
        self._loaded.set()
        return router

    async def _warm_up(self) -> None:
        await self.warm_up.run()
        with suppress(EverwriteError, CommandError):
            await self._poll()
        self._is_warm = True
        if self._router is not None:
            self._router.indexes.is_warm = True

    async def _follow_definitions(self) -> None:
        while True:
            seconds = 0.0
            with suppress(EverwriteError, CommandError):  # the status reports both
                seconds = await self._poll()
            await trio.sleep(min(seconds / POLLING_PART_MAX, 5.0) if seconds > SLICE_SECONDS else 0)
            await next_poll(IDLE_SECONDS)

    async def _poll(self) -> float:
        """Returns the seconds that it has taken, without loading the libraries."""
        if self._router is None and not self._load_error and index_records(self._host.store):
            await self._load()
        began = time.monotonic()
        if self._router is not None:
            self._follow(indexes := self._router.indexes)
            indexes.review()
            self._router.cursors.expire()
            indexes.foreign_stores = self._host.foreign_stores()
        return time.monotonic() - began

    def _follow(self, indexes: Indexes) -> None:
        if indexes.outdated:
            return
        # A query may have made an entry for a definition that has changed back since.
        now = catalog_items(self._host.store), self._host.frontend.key_map, indexes.definitions_made
        if now != self._followed:
            indexes.follow(index_records(self._host.store))
            self._followed = (*now[:2], indexes.definitions_made)

    async def _keep_checkpoints(self) -> None:
        while True:
            await (next_beat(1.0) if self._router and self._router.indexes.entries else next_poll(1.0))
            if self._is_warm:
                await self._checkpointer.review(self._router.indexes if self._router else None)

    async def _keep_indexing(self) -> None:
        await self._loaded.wait()
        assert self._router is not None
        indexes, changes, backpressure = self._router.indexes, -1, Backpressure()
        while True:
            seconds = SLICE_SECONDS_MAX if backpressure.write_seconds else _slice_seconds(indexes)
            pause = SLICE_SECONDS / 2 * max(self._host.pace.slowdown(trio.current_time()), 1)
            indexed, began = indexes.keys_indexed, time.monotonic()
            has_work = indexes.update(until := began + seconds)
            indexed, elapsed = indexes.keys_indexed - indexed, time.monotonic() - began
            backpressure.update(indexes.queued(LOCAL), indexes.keys_written, indexed, elapsed)
            # The indexes of a starting node serve no query yet.
            lags = self._is_warm and indexes.queued(REMOTE) * elapsed > LAG_SECONDS_MAX * indexed
            self._host.pace.note_indexing(lags=lags, leads=bool(self._host.coordination.leadership.shown.leading))
            self._host.frontend.limit_writes(backpressure.write_seconds)
            if has_work:
                # One step of a large document overruns the slice, and other work then gets as much time.
                await trio.sleep(
                    max(pause if seconds == SLICE_SECONDS else 0, time.monotonic() - until - SLICE_SECONDS)
                )
            elif indexes.update(time.monotonic() + SLICE_SECONDS, optimize=True):
                await trio.sleep(pause)
            elif indexes.entries and changes != (changes := self._host.store.user_changes):
                await next_beat(BUSY_SECONDS)
            else:
                await next_beat(poll_interval(busy=bool(indexes.entries)))


def _import_libraries() -> ModuleType:
    logging.getLogger("faiss").setLevel(logging.WARNING)  # it logs each CPU variant that it tries
    # They map a buffer for each thread, and search uses only one.
    os.environ["OMP_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"
    try:
        mmap.mmap(-1, LIBRARIES_ADDRESS_BYTES, mmap.MAP_PRIVATE, mmap.PROT_READ).close()
    except OSError:
        raise MemoryError(f"they need {LIBRARIES_ADDRESS_BYTES >> 20} MiB of address space") from None
    return importlib.import_module("everwrite.server.search.serving.routing")


def _slice_seconds(indexes: Indexes) -> float:
    queued = indexes.queued(LOCAL) + indexes.queued(REMOTE)
    return max(SLICE_SECONDS, min(SLICE_SECONDS * queued / BACKLOG_KEYS, SLICE_SECONDS_MAX))
