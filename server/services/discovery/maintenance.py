"""CLIENT MAINT_NOTIFICATIONS: RESP3 pushes that announce a planned handover or stop.

`FAILING_OVER id seconds shards` and `FAILED_OVER id shards` make a client relax and restore its timeouts.
`MOVING id seconds address` makes it reconnect between two commands: to that address, or to its own if it is null.

Most libraries ask for the notices by default, but can be worse off with `MOVING`: node-redis and ioredis keep a new
address for good, and a node cannot tell whether they are behind a proxy or NAT. So it needs a person's choice:
the setting `client_handoff`, or the endpoint type `none`, which no library picks by itself. The other two need that
choice only for a library that does not name itself, since that may be one that reads them late.
"""

import ipaddress
import logging
import re
import time
import zlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.util.addresses import is_loopback
from everwrite.server.requests.pubsub.pushes import push_header
from everwrite.server.services.discovery.groups import Member
from everwrite.server.services.discovery.locator import Locator, local_host
from everwrite.util.host_port import is_ip
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.effects import LeadersChanged
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["Maintenance"]

logger = logging.getLogger("everwrite.frontend")

NO_ENDPOINT: Final = "none"
FAILING_OVER_SECONDS: Final = 2
# redis-py and Lettuce use the new address for so long, which covers a restart.
MOVING_SECONDS: Final = 15
# Clients reconnect after half of this: later than HAProxy's next check, and before the node closes their connections.
RECONNECT_SECONDS: Final = 3
# Lettuce requires the list of affected shards, as JSON.
SHARDS: Final = b'["0"]'
POLL_SECONDS: Final = 0.02
# A pool is likely to use a connection again soon if it has done so within this time.
ACTIVE_SECONDS: Final = 0.2


class Maintenance:
    """Sends the notices to the clients of `frontend`. `handoff`: the setting `client_handoff`."""

    def __init__(
        self, locator: Locator, frontend: Frontend, leaders: Callable[[], LeadersChanged], *, handoff: bool
    ) -> None:
        self._locator, self._frontend, self._leaders, self._handoff = locator, frontend, leaders, handoff
        # A client ignores an id that it has seen, also from before this node's restart.
        self._last_id = int(time.time())
        self._leading = 0  # the partitions that this node led at the last review, as a bit mask
        self._released = 0  # those that it is handing over; not 0 from FAILING_OVER until FAILED_OVER
        self._warned: list[Client] = []
        self._overdue_at = 0.0

    def review(self) -> None:
        """Announce the start and the end of a handover. Call it after each change of the leaders, and periodically."""
        leaders = self._leaders()
        # A leader stops running commands before it releases its lease. One that loses the lease does both at once.
        self._begin_handover(self._leading & leaders.valid & ~leaders.leading)
        self._leading = leaders.leading
        led_by_others = sum(partitions for _, partitions in leaders.leaders)
        if not self._released & ~led_by_others or trio.current_time() >= self._overdue_at:
            self._end_handover()

    def announce_stop(self) -> None:
        """Announce the handover of a node that stops before it begins, as a push waits behind a held-up command."""
        self._begin_handover(self._leaders().leading)

    async def move_clients(self) -> None:
        """Tell the clients of a node that stops to move, and wait until they have left. An idle one may never leave."""
        if not (successors := self._locator.successors()):
            return
        self._end_handover()  # FAILED_OVER must have the id of its FAILING_OVER, and reach a client before it moves
        self._last_id += 1
        untold, moving = [*filter(self._has_opted_in, self._listeners())], list["Client"]()
        while True:
            # A move would drop a WATCH, so it waits for the end of the transaction.
            ready = [client for client in untold if not client.in_transaction]
            untold = [client for client in untold if client.in_transaction]
            if told := [client for client in ready if _is_movable(client) and self._tell_to_move(client, successors)]:
                logger.info("told %s to move [event=clients_moving]", plural(len(told), "connection"))
            moving += told
            if all(client.closed for client in (*untold, *moving)):
                return
            await trio.sleep(POLL_SECONDS)

    def _tell_to_move(self, client: Client, successors: Sequence[Member]) -> bool:
        if client.endpoint_type == NO_ENDPOINT:
            self._send(client, b"MOVING", RECONNECT_SECONDS, None)
        elif (target := _choose(client, self._locator.myself(), successors)) is not None:
            self._send(client, b"MOVING", MOVING_SECONDS, target.address.encode())
        else:
            return False  # node-redis crashes on a null address unless it has asked for one
        client.moving = _forgets_state(client)
        return True

    def _begin_handover(self, partitions: int) -> None:
        if partitions and not self._released:
            self._last_id += 1
            self._overdue_at = trio.current_time() + FAILING_OVER_SECONDS
            known = (client for client in self._listeners() if client.lib_name or self._has_opted_in(client))
            self._warned = [client for client in known if not _reads_late(client)]
            for client in self._warned:
                self._send(client, b"FAILING_OVER", FAILING_OVER_SECONDS, SHARDS)
        self._released |= partitions

    def _end_handover(self) -> None:
        for client in filter(_takes_notices, self._warned):
            self._send(client, b"FAILED_OVER", SHARDS)
        self._released, self._warned = 0, []

    def _listeners(self) -> list[Client]:
        clients = filter(_takes_notices, self._frontend.clients())
        # A relaxed timeout is shorter than that of a long wait, and node-redis moves without its subscriptions.
        return [client for client in clients if not (client.subscribed or client.blocked or client.sentinel)]

    def _has_opted_in(self, client: Client) -> bool:
        return self._handoff or client.endpoint_type == NO_ENDPOINT

    def _send(self, client: Client, kind: bytes, *fields: object) -> None:
        parts = kind, self._last_id, *fields
        self._frontend.push(client, push_header(client, len(parts)) + b"".join(encode(part, 3) for part in parts))


def _takes_notices(client: Client) -> bool:
    return client.endpoint_type is not None and client.protocol == 3


def _reads_late(client: Client) -> bool:
    """Whether a client's pool would take a closed connection for an open one because of an unread notice."""
    if client.lib_name.startswith("redis-py"):
        return [int(number) for number in re.findall(r"[0-9]{1,9}", client.lib_version)[:2]] < [8, 2]
    return client.lib_name.startswith("go-redis")


def _is_movable(client: Client) -> bool:
    """Whether a client is better off with a move than with the close of its connection."""
    if client.clustered or client.local_address == "local" or client.tracking:
        return False
    if _reads_late(client) and client.idle_seconds > ACTIVE_SECONDS:
        return False
    return not (client.database and _forgets_state(client))


def _forgets_state(client: Client) -> bool:
    """Whether a client may be node-redis, which goes on after a move without its SELECT and WATCH."""
    return (client.lib_name or "node-redis").startswith("node-redis")


def _choose(client: Client, own: Member, successors: Sequence[Member]) -> Member | None:
    host = client.address.rpartition(":")[0].strip("[]")
    own = own.at(local_host(client))
    usable = [each for each in successors if _can_follow(each, own, host, client.endpoint_type or "")]
    # By host, so that all connections of a pool get the same address.
    return usable[zlib.crc32(host.encode()) % len(usable)] if usable else None


def _can_follow(target: Member, own: Member, client_host: str, endpoint_type: str) -> bool:
    """Whether a client of `own` can be sent to `target`, as far as the addresses tell."""
    # node-redis and Lettuce split an address at its first colon, and redis-py ignores the port.
    if ":" in target.host or target.address == own.address or (target.host != own.host and target.port != own.port):
        return False
    if is_loopback(target.host):
        return is_loopback(client_host.removeprefix("::ffff:"))
    is_private = is_ip(target.host) and ipaddress.ip_address(target.host).is_private
    return not (is_private and endpoint_type.startswith("external"))
