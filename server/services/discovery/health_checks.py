"""PING as the health check of clients that fail over between regions by themselves.

Load balancers, liveness probes and Sentinel clients take an error for a dead node, so only a connection that asks for
it by its name gets one. The name is the one option that every such library also gives to its checking connection.
Its data connections have the name too, and Jedis and redis-py fail a command if the PING that precedes it fails.
"""

import re
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.resp.resp import Error, Simple
from everwrite.server.control.region_health.health import FIRST_SECONDS, Finding, Health, State
from everwrite.server.services.discovery.absences import CLIENTS_MAX, Absences
from everwrite.server.services.discovery.groups import SERVING

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client

__all__ = ["HealthChecks", "region_refusal"]

PONG: Final = Simple("PONG")
# reply_counts.pyx does not count errors with this beginning.
FAILED: Final = "UNAVAILABLE health check failed: "
# A connection that has sent more before its first PING has carried data.
HANDSHAKE_COMMANDS_MAX: Final = 10
# redis-py validates a data connection only after it has been idle for at least this long.
NEW_SECONDS: Final = 1.0


def region_refusal(region: str, states: Mapping[str, State], drained: Mapping[str, str]) -> str:
    """Why clients should leave `region`; empty if they should not."""
    if region in drained:
        return f"region {region} is drained to {drained[region]}"
    state = states.get(region, State.HEALTHY)
    # A region may wait forever for the writes of a dead one, so it keeps the clients that have nowhere else to go.
    others_serve = any(each in SERVING and name not in drained for name, each in states.items())
    if state is State.UNHEALTHY or (state is State.RECOVERING and others_serve):
        return f"region {region} is {state.value}"
    return ""


def _checks_apart(client: Client) -> bool:
    """Whether a client's library checks health on connections of their own. Others use those that carry data."""
    if client.lib_name.startswith("redis-py"):
        return [int(number) for number in re.findall(r"[0-9]{1,9}", client.lib_version)[:2]] >= [7, 4]
    return client.lib_name.startswith("jedis")


class HealthChecks:
    """Answers for a node that has just started. `ready_reasons`: why the node cannot serve reads or writes."""

    def __init__(
        self, health: Health, drained: Callable[[], Mapping[str, str]], ready_reasons: Callable[[], list[str]]
    ) -> None:
        self._health, self._drained, self._ready_reasons = health, drained, ready_reasons
        self._starting_until = trio.current_time() + FIRST_SECONDS
        self._absences = Absences(trio.current_time())
        # By client id, how many commands it had sent with its last PING.
        self._pinged = OrderedDict[int, int]()

    def review(self) -> None:
        """Follow the contact with the other regions. Call it periodically."""
        self._review(trio.current_time())

    def _review(self, now: float) -> None:
        region = self._health.place[0]
        others = [name for name in self._health.regions() if name != region]
        self._absences.review(now, others, self._health.fresh(now, region))

    def ping(self, client: Client, args: list[bytes]) -> object:
        """The reply to PING. The frontend answers all but the health checks itself."""
        if args[1:]:
            return args[1]
        if not client.checks_health or (_checks_apart(client) and self._may_carry_data(client)):
            return PONG
        now = trio.current_time()
        self._review(now)
        # A client reconnects after a timeout, so its host and name stand for it.
        awaited = self._absences.check(now, (client.address.rpartition(":")[0], client.name))
        why = self.refusal()
        if awaited and not why:
            why = f"region {self._health.place[0]} was cut off, and may lack writes from {' and '.join(awaited)}"
        return Error(FAILED + why) if why else PONG

    def _may_carry_data(self, client: Client) -> bool:
        """Note a PING. A checking connection sends nothing else after its handshake."""
        last = self._pinged.pop(client.id, None)
        if client.commands > (HANDSHAKE_COMMANDS_MAX if last is None else last) + 1:
            client.checks_health = False
            return True
        self._pinged[client.id] = client.commands
        if len(self._pinged) > CLIENTS_MAX:
            self._pinged.popitem(last=False)
        # Jedis also validates a new connection. Each of its checks has three probes, so the second one fails.
        return last is None and (client.lib_name.startswith("jedis") or time.time() - client.created >= NEW_SECONDS)

    def refusal(self) -> str:
        """Why clients should not use this node; empty if they should."""
        region = self._health.place[0]
        return (
            region_refusal(region, self._health.states(), self._drained())
            or "; ".join(self._ready_reasons())
            or self._refusal_at_start()
        )

    def _refusal_at_start(self) -> str:
        """A restarted region is ready, and healthy in its own view, until the others tell it that it is recovering."""
        now, (region, node) = trio.current_time(), self._health.place
        if now >= self._starting_until:
            return ""
        reports = self._health.fresh(now, region)
        own = next((report for report in reports if report.node == node), None)
        if own is None:
            return "the node is starting"
        judged = {name for report in reports for name in report.regions}
        if unknown := [name for name in self._health.regions() if name != region and name not in judged]:
            return f"the node has just started, and has not heard from {' and '.join(unknown)}"
        if own.awaits:
            return f"the node has just started, and {own.awaits}"
        heard = (report for name in self._health.regions() for report in self._health.fresh(now, name))
        if self._health.is_awaited(now) or any(report.verdicts.get(region) is Finding.DOWN for report in heard):
            return f"the node has just started, and other regions do not count {region} as healthy yet"
        self._starting_until = now
        return ""
