"""Links between real processes that a test can cut and heal: what a lab has between its regions."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from everwrite.server.tools.labs.proxy import Link

if TYPE_CHECKING:
    from tests.cluster.processes import Node

__all__ = ["Links", "running_links"]

TICK_SECONDS = 0.05


class Links:
    """One link for each ordered pair of nodes, served by a thread of its own."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], Link] = {}
        self._thread = threading.Thread(target=trio.run, args=(self._serve,), name="links")
        self._ready = threading.Event()
        self._stall_seconds = 0.0
        self._token: trio.lowlevel.TrioToken
        self._nursery: trio.Nursery

    def start(self) -> None:
        self._thread.start()
        self._ready.wait()

    def end(self) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._token = trio.lowlevel.current_trio_token()
            self._ready.set()
            while True:
                due = trio.current_time() + TICK_SECONDS
                await trio.sleep_until(due)
                self._stall_seconds = max(self._stall_seconds, trio.current_time() - due)

    def take_stall_seconds(self) -> float:
        """The longest time since the last call for which this process has not served the links."""
        seconds, self._stall_seconds = self._stall_seconds, 0.0
        return seconds

    def _do(self, action: Callable[[], object]) -> None:
        trio.from_thread.run_sync(action, trio_token=self._token)

    def port(self, source: str, target: Node) -> int:
        """Where the node called `source` reaches the peer port of another one."""
        at = source, target.name
        if at not in self._links:
            link = self._links[at] = Link(source, target.name, target.peer_port, 0.0)
            self._do(partial(self._nursery.start_soon, link.run))
        return self._links[at].port

    def cut(self, one: str, other: str) -> None:
        """Nothing passes between two nodes."""
        for at in ((one, other), (other, one)):
            if at in self._links:
                self._do(self._links[at].cut)

    def cut_one_way(self, sender: str, receiver: str) -> None:
        """Nothing passes from one node to another until `heal`; then it arrives late."""
        for at in ((sender, receiver), (receiver, sender)):
            if at in self._links:
                self._do(partial(self._links[at].mute, sender))

    def heal(self) -> None:
        """Everything passes everywhere."""
        for link in self._links.values():
            self._do(link.heal)


@contextmanager
def running_links() -> Iterator[Links]:
    """Links that end with the block."""
    links = Links()
    links.start()
    try:
        yield links
    finally:
        links.end()
