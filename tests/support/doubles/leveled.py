"""A frontend whose other replicas are the test: it sees what they are asked, and answers and acknowledges for them."""

from __future__ import annotations

import select
from collections.abc import Callable, Mapping

from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.reactor.frontend import TICK_MORE
from tests.support import eventually
from tests.support.serving import Peer, Serving

HELD = (1 << 64) - 1


class Leveled:
    """`asked`: the questions that were handed up and aren't answered: number, level, parts (mask, answers, text).

    `seconds`: how long each of all questions may take.
    """

    def __init__(
        self, host: Serving, *, timeout_seconds: float = 3600.0, buckets: Mapping[bytes, Level] | None = None
    ) -> None:
        self.host = host
        self.asked: list[tuple[int, int, list[tuple[int, int, bytes]]]] = []
        self.seconds: list[float] = []
        host.peers.ask = self._ask
        host.frontend.set_levels(consistency=Level.LOCAL_QUORUM, timeout_seconds=timeout_seconds, buckets=buckets or {})

    def _ask(self, number: int, level: int, parts: list[tuple[int, int, bytes]], seconds: float) -> None:
        self.asked.append((number, level, parts))
        self.seconds.append(seconds)

    def answer_all(self) -> None:
        """Answer the oldest question with all that it wants."""
        number, _, _ = self.asked.pop(0)
        self.host.frontend.answered(number, HELD >> 40, 1)

    def tick(self, until: Callable[[], object] = lambda: True) -> None:
        """Tick until nothing is left to do, and what is waited for has come."""

        def settled() -> bool:
            state = self.host.frontend.tick()
            readable, _, _ = select.select([self.host.frontend.fileno()], [], [], 0)
            return not state & TICK_MORE and not readable and bool(until())

        eventually(settled)

    def count(self, name: str) -> int:
        """A figure of the frontend."""
        return int(self.host.frontend.statistics()[name])


def silent(peer: Peer) -> bool:
    """Whether nothing was sent to a client."""
    return not select.select([peer.sock], [], [], 0)[0]
