"""How a node tells HAProxy what share of the clients it is to get: the protocol of `agent-check`.

HAProxy connects now and then, and reads one line: `up ready 100%`, `up drain` or `down #why`. All of what it is told
stays until it is told otherwise, so that each line says everything.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

import trio

from everwrite.server.common.placement.steering import ramp
from everwrite.server.common.util.accepting import serve
from everwrite.server.common.util.fair_shares import ConnectionLimit, OnOveruse, ignore_overuse
from everwrite.server.control.region_health.health import Finding, State

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.placement.ring import Ring
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["AgentCheck", "CheckedNode", "line"]

# What a node gets, of its share, when something has failed that doesn't keep it from serving.
PARTIAL_SHARE: Final = 0.5
REASON_CHARACTERS_MAX: Final = 200
# Who asks is to have heard the answer, and gone, within this time.
ASKER_SECONDS: Final = 2.0
ASKERS_MAX: Final = 100


def line(*, down: str = "", drained: str = "", share: float = 1.0) -> bytes:
    """What HAProxy is told of a node that can't serve (`down` says why), that is to get no new clients (`drained` says
    why), or that is to get a share of those that are its by its weight."""
    if down or drained:
        # Of several lines only the first would be read.
        why = " ".join((down or drained).split())[:REASON_CHARACTERS_MAX]
        return ("down" if down else "up drain").encode() + b" #" + why.encode("ascii", "replace") + b"\n"
    return b"up ready %d%%\n" % max(1, round(share * 100))


class _RingHost(Protocol):
    @property
    def ring(self) -> Ring | None: ...


class CheckedNode(Protocol):
    """The part of a node that says how it is."""

    config: NodeConfig
    store: Database
    health: HealthAgent
    homes: Homes

    @property
    def state(self) -> str: ...
    @property
    def ring(self) -> _RingHost: ...
    def ready_reasons(self) -> list[str]: ...


class AgentCheck:
    """Answers for a node. One that has just started was out of service until then."""

    def __init__(self, node: CheckedNode, now: float, on_overuse: OnOveruse = ignore_overuse) -> None:
        self._node = node
        self._out = now  # when the node was last seen out of service, or its region down
        self._askers = ConnectionLimit("agent check connections", ASKERS_MAX, on_overuse)

    def answer(self, now: float) -> bytes:
        """What is said at this moment."""
        down, drained = self._down(), self._drained()
        region = self._node.health.health.states().get(self._node.config.region)
        if down or drained or region in (State.UNHEALTHY, State.RECOVERING):
            self._out = now
        share = self._node.health.share * ramp(now - self._out)
        if self._node.health.found[0] is not Finding.WELL:
            share *= PARTIAL_SHARE
        return line(down=down, drained=drained, share=share)

    def _down(self) -> str:
        """Why the node can't serve clients as others can."""
        node = self._node
        if node.state != "draining" and (reasons := node.ready_reasons()):
            return "; ".join(reasons)
        if (full := node.store.read_only_because) is not None:
            return str(full)
        finding, reasons = node.health.found[0], list(node.health.found[1])
        return "; ".join(reasons) or "it is down" if finding is Finding.DOWN else ""

    def _drained(self) -> str:
        """Why the node is to get no new clients."""
        node, name, region = self._node, self._node.config.node, self._node.config.region
        if node.state == "draining":
            return "it is shutting down"
        if not node.health.share:
            return "its operator has taken it out of service"
        if (stand_in := node.homes.drained().get(region)) is not None:
            return f"region {region} is drained to {stand_in}"
        ring = node.ring.ring
        if ring is None or name not in ring.nodes or name in ring.leaving():
            return "it is not a member of its region's ring"
        return ""

    async def run(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Serve until cancelled."""
        await serve(self._serve, listeners)

    async def _serve(self, stream: trio.SocketStream) -> None:
        with self._askers.hold(stream.socket), trio.move_on_after(ASKER_SECONDS), suppress(trio.BrokenResourceError):
            await stream.send_all(self.answer(trio.current_time()))
            await stream.send_eof()
            # It may have sent something (`agent-send`): unread, that would end the connection with an error.
            while await stream.receive_some(1024):
                pass
