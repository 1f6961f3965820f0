"""EW.COMPACT and BGREWRITEAOF: return this node's disk space now."""

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import EverwriteError
from everwrite.server.commands.resp.arguments import LATER, OK, SYNTAX, word
from everwrite.server.commands.resp.resp import Error, Simple, encode

if TYPE_CHECKING:
    from collections.abc import Callable

    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Handlers, Host

__all__ = ["CompactionCommands"]

logger = logging.getLogger("everwrite.frontend")

_UNCOMMITTED: Final = "this node has writes that no quorum has committed; try again when their partitions have a leader"


class CompactionCommands:
    """Runs one forced compaction at a time, in a thread. `ended` is called after each."""

    def __init__(self, host: Host, ended: Callable[[], object]) -> None:
        self._host, self._ended = host, ended
        self._running = False
        self._failed = False

    def handlers(self) -> Handlers:
        """The handlers by row name."""
        return {"ew.compact": self._compact, "bgrewriteaof": self._compact_in_background}

    def persistence(self) -> dict[str, object]:
        """Fields of INFO persistence."""
        return {
            "aof_rewrite_in_progress": int(self._running),
            "aof_last_bgrewrite_status": "err" if self._failed else "ok",
        }

    def _compact(self, client: Client, args: list[bytes]) -> object:
        options = [word(arg) for arg in args[1:]]
        if options not in ([], ["truncate"]):
            return SYNTAX
        if self._running:
            return Error("ERR a forced compaction is already in progress")
        client.limit_seconds = 0
        self._start(client.id, truncate_log=bool(options))
        return LATER

    def _compact_in_background(self, client: Client, args: list[bytes]) -> object:
        if self._running:
            return Error("ERR Background append only file rewriting already in progress")
        self._start(None, truncate_log=False)
        return Simple("Background append only file rewriting started")

    def _start(self, waiting_client: int | None, *, truncate_log: bool) -> None:
        self._running = True
        trio.lowlevel.spawn_system_task(self._run, waiting_client, truncate_log)

    async def _run(self, waiting_client: int | None, truncate_log: bool) -> None:
        reclaim = partial(self._host.store.maintenance.reclaim_space, truncate_log=truncate_log)
        try:
            failure = None if await trio.to_thread.run_sync(reclaim) else _UNCOMMITTED
        except (EverwriteError, MemoryError) as error:
            failure = str(error) or "out of memory"
        finally:
            self._running = False
            self._ended()
        self._failed = failure is not None
        if failure is not None:
            logger.warning("a forced compaction failed: %s [event=reclaim_failed]", failure)
        if waiting_client is not None:
            reply = OK if failure is None else Error(f"ERR the compaction failed: {failure}")
            self._host.frontend.reply(waiting_client, encode(reply))
