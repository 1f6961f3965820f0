"""Out-of-band messages to clients: batched per tick, and bounded by client-output-buffer-limit."""

import logging
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.common.util.fair_shares import OnOveruse, host_of

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["OutputLimit", "Pushes", "bulk", "push_header"]

logger = logging.getLogger("everwrite.pubsub")

# What CPython takes for a subscription or a tracked prefix, apart from its name.
SUBSCRIPTION_BYTES: Final = 512


class OutputLimit(NamedTuple):
    """A client is disconnected at `hard_bytes` of unsent output, or after `soft_seconds` at `soft_bytes`. 0: never."""

    hard_bytes: int
    soft_bytes: int
    soft_seconds: int


def bulk(data: bytes) -> bytes:
    """A RESP bulk string."""
    return b"$%d\r\n%b\r\n" % (len(data), data)


def push_header(client: Client, count: int) -> bytes:
    """The start of a push of `count` elements, which is an array in RESP2."""
    return b">%d\r\n" % count if client.protocol == 3 else b"*%d\r\n" % count


def _memory_of(names: Iterable[bytes]) -> int:
    return sum(SUBSCRIPTION_BYTES + len(name) for name in names)


class Pushes:
    """Sends pushes to the clients of `frontend`, which keeps them behind the replies that are under way."""

    def __init__(self, frontend: Frontend, limit: OutputLimit, on_overuse: OnOveruse) -> None:
        self.limit, self._on_overuse = limit, on_overuse
        self.disconnections = 0
        self._frontend = frontend
        self._queued: dict[Client, list[bytes]] = {}
        # Of clients with unsent output: the bytes pushed since they had none, and when that passed the soft limit.
        self._slow: dict[Client, tuple[int, float | None]] = {}
        self._sweep_at = 64

    def reserve(self, client: Client, names: Iterable[bytes]) -> None:
        """Count new subscriptions or prefixes among a client's buffers. Raises `CommandError` if there is no room."""
        if not self._frontend.charge_subscriptions(client, _memory_of(names)):
            self._on_overuse("subscriptions were refused for lack of memory", host_of(client.address))
            raise CommandError("ERR the node's memory for subscriptions is used up; unsubscribe, or use another node")

    def release(self, client: Client, names: Iterable[bytes]) -> None:
        """Undo `reserve`."""
        self._frontend.charge_subscriptions(client, -_memory_of(names))

    def send(self, client: Client, data: bytes) -> None:
        """Queue an encoded push; it leaves at the end of the tick."""
        if (queue := self._queued.get(client)) is not None:
            queue.append(data)
        else:
            self._queued[client] = [data]
            self._frontend.events.request_delivery()

    def flush(self) -> None:
        """Hand the queued pushes to the connections, and close those that exceed the limit."""
        queued, self._queued = self._queued, {}
        for client, parts in queued.items():
            data = b"".join(parts)
            unsent = self._frontend.push(client, data)
            if unsent == 0:
                self._slow.pop(client, None)
            elif unsent < 0 or self._exceeds_limit(client, len(data), unsent):
                self._disconnect(client)
        if len(self._slow) >= self._sweep_at:
            self._slow = {client: state for client, state in self._slow.items() if not client.closed}
            self._sweep_at = 2 * len(self._slow) + 64

    def _exceeds_limit(self, client: Client, pushed: int, unsent: int) -> bool:
        before, since = self._slow.get(client, (0, None))
        # A large reply in front of the pushes does not count.
        backlog, now, limit = min(unsent, before + pushed), time.monotonic(), self.limit
        if not 0 < limit.soft_bytes <= backlog:
            since = None
        elif since is None:
            since = now
        self._slow[client] = backlog, since
        return 0 < limit.hard_bytes <= backlog or (since is not None and now - since > limit.soft_seconds)

    def _disconnect(self, client: Client) -> None:
        self.disconnections += 1
        self._on_overuse("subscribers were closed for reading too slowly", host_of(client.address))
        self._slow.pop(client, None)
        logger.warning(
            "client %d at %s was disconnected: it reads its messages too slowly [event=output_limit]",
            client.id,
            client.address,
        )
        self._frontend.close_client(client.id)
        self._frontend.events.request_delivery()  # to end its subscriptions
