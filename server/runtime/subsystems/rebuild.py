"""Keeps clients away from a node that has replaced a damaged store, until the new one has caught up.

An empty store would answer reads at ONE with missing keys, and knows neither the users nor the cluster's settings.
"""

import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from everwrite.server.common.process.ports import trio_listeners
from everwrite.server.common.util.accepting import serve
from everwrite.server.control.config_sync.config_agent import newest_in
from everwrite.server.control.healing.quarantine import Quarantine
from everwrite.server.control.healing.rebuild_progress import RebuildProgress
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.web import Web

__all__ = ["RebuildGate"]

logger = logging.getLogger("everwrite.healing")

REASON: Final = "the node is rebuilding its damaged store from its peers"
POLL_SECONDS: Final = 0.1

_Tls = Callable[[], ssl.SSLContext]


class RebuildGate:
    """Refuses Redis connections, HTTP requests other than the probes, readiness and leadership while it is `closed`."""

    def __init__(self, core: Core, failover: Failover, web: Web) -> None:
        self._core, self._sync, self._web = core, failover.initial_sync, web
        self._quarantine = Quarantine(core.config.data)
        self.closed = self._quarantine.rebuilding
        web.guard.loading = REASON if self.closed else ""
        failover.ready_checks.append(lambda: [REASON] if self.closed else [])
        if self.closed:
            core.replicator.fitness.checks.append(lambda: Fault.BEHIND.when(self.closed))

    async def run(self, sockets: list[socket.socket], tls: _Tls | None, admit: Callable[[], object]) -> None:
        """Answer the Redis listeners until the store has caught up, and then call `admit`."""
        progress = RebuildProgress(
            self._core.store, self._core.replicator, lambda: bool(self._sync.reasons(trio.current_time()))
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, partial(_turn_away, tls), trio_listeners([sock.dup() for sock in sockets]))
            while not progress.has_caught_up():  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
            await trio.to_thread.run_sync(self._quarantine.note_rebuilt)
            nursery.cancel_scope.cancel()
        self._web.configuration.learn(newest_in(self._core.store))
        self._web.access.review()
        self.closed, self._web.guard.loading = False, ""
        admit()
        logger.warning("the store is rebuilt [event=store_rebuilt]")


async def _turn_away(tls: _Tls | None, plain: trio.SocketStream) -> None:
    stream: trio.abc.Stream = plain
    if tls is not None and plain.socket.family != socket.AF_UNIX:
        stream = trio.SSLStream(plain, tls(), server_side=True)
    with trio.move_on_after(1), suppress(trio.BrokenResourceError):
        await stream.receive_some()  # closing with unread input would reset the connection
        await stream.send_all(f"-LOADING {REASON}\r\n".encode())
