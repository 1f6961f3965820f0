"""WAIT and WAITAOF for a client whose writes have run at other nodes."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.resp.resp import encode
from everwrite.server.replication.protocol.wire.request_kinds import WAIT
from everwrite.server.requests.rpc.rpc import Outcome

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Waits"]

# The part of a request's time that a wait may take; the rest is for the answer.
WAITED_PART: Final = 0.95


class Waits:
    """The handler of those commands. It answers later, by `frontend.reply`.

    `wait(regions, seconds, done)` calls `done` with how many other regions hold all that this node has written by now,
    once so many do, or later. `wait_orphaned(node, regions, deadline, done, gone)` does so for a node that cannot be
    asked; see `OrphanWaits`. `wait_away(homes, regions, seconds, done)` does so for the writes at other regions' homes.
    """

    def __init__(
        self,
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        *,
        wait: Callable[[int, float, Callable[[int], object]], object],
        wait_orphaned: Callable[[str, int, float, Callable[[int], object], Callable[[], bool]], object],
        wait_away: Callable[[int, int, float, Callable[[int], object]], object],
    ) -> None:
        self._frontend, self._coordination, self._remote = frontend, coordination, remote
        self._wait_here, self._wait_orphaned, self._wait_away = wait, wait_orphaned, wait_away
        remote.servers[WAIT] = self.wait

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Wait for all nodes that ran writes of the client; each waits for all that it has written by now."""
        regions, seconds = int(args[1]), int(args[2]) / 1000
        number = client.id
        nodes = self._coordination.members_in(client.wrote_at | 1)
        counts: list[int] = []
        away = client.wrote_away

        def done(count: int) -> None:
            counts.append(count)
            if len(counts) == len(nodes) + bool(away):
                self._frontend.reply(number, encode([1, min(counts)] if args[0] == b"waitaof" else min(counts)))

        def answered(node: str, outcome: Outcome) -> None:
            if outcome.data is not None:
                done(int(outcome.data))
            elif self._coordination.holds_all_keys:
                self._wait_orphaned(node, regions, deadline, done, lambda: client.closed)
            else:
                done(0)

        deadline, living = trio.current_time() + seconds, self._coordination.living_neighbours()
        if away:
            self._wait_away(away, regions, seconds, done)
        for node in nodes:
            if node == self._coordination.node:
                self._wait_here(regions, seconds, done)
            elif node in living or not self._coordination.holds_all_keys:
                self._remote.call(node, WAIT, b"%d" % regions, seconds, partial(answered, node))
            else:
                answered(node, Outcome(None, sent=False))

    async def wait(self, payload: bytes, seconds: float) -> bytes:
        """How many other regions hold what this node has written by now, as digits."""
        over = trio.Event()
        counts: list[int] = []

        def done(count: int) -> None:
            counts.append(count)
            over.set()

        self._wait_here(int(payload), seconds * WAITED_PART, done)
        await over.wait()
        return b"%d" % counts[0]
