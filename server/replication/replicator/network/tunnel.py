"""Peer connections through Kafka: `Transport` gets one end of a socket pair, and the tunnel carries the other's bytes.

TLS and the replication protocol run unchanged on top. So the tunnel never repairs anything: it ends a connection at
the first lost record, and the replicator redials and resumes from its cursors.

Invariants:
- No record ends the node, and none reaches a connection out of order.
- Memory is bounded, whatever the topic holds.
"""

import logging
import math
import os
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import PeerError
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.wire.tunnel_records import (
    CHUNK_BYTES,
    ID_BYTES,
    Kind,
    NodeName,
    Record,
    Sequencer,
    decode_record,
)

if TYPE_CHECKING:
    from everwrite.server.replication.replicator.network.kafka_carrier import KafkaCarrier

__all__ = ["Tunnel", "TunnelConnection"]

logger = logging.getLogger("everwrite.replication")

INBOX_BYTES_MAX: Final = 32 << 20  # twice the largest send window
UNVERIFIED_MAX: Final = 64
CALLERS_MAX: Final = 1024  # the Kafka client keeps state for each topic that it has written to
FORGET_SECONDS: Final = 10.0  # dropping that state is costly, so it happens at most this often
LOG_SECONDS: Final = 60.0


class TunnelConnection:
    """One connection. `stream` is the transport's end; `failure` says why the tunnel has ended it, if it has."""

    def __init__(self, connection: bytes, peer: NodeName, *, verified: bool) -> None:
        self.sequencer = Sequencer(connection)
        self.peer = peer
        self.verified = verified  # dialled by this node, or the peer has shown its certificate
        self.failure = ""
        self.stream, self._inner = map(trio.SocketStream, trio.socket.socketpair())
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = 0
        self._peer_closed = False
        self._arrived = trio.Event()
        self._scope = trio.CancelScope()

    def receive(self, record: Record) -> None:
        """Take an incoming record. Raises `PeerError` after a gap."""
        if not self.sequencer.accept(record) or self.failure:
            return
        if record.kind is Kind.CLOSE:
            self._peer_closed = True
        elif record.kind is Kind.DATA and record.payload:
            self._inbox.append(record.payload)
            self._inbox_bytes += len(record.payload)
            if self._inbox_bytes > INBOX_BYTES_MAX:
                self.fail("records arrive faster than this node reads them")
        self._arrived.set()

    def verify(self, certified: NodeName) -> None:
        """Note the name in the caller's certificate. Raises `PeerError` if it has opened under another one."""
        if certified != self.peer:
            raise PeerError(f"it has the certificate of {certified}", cause="identity")
        self.verified = True

    def fail(self, reason: str) -> None:
        """End the connection at once."""
        self.failure = self.failure or f"Kafka: {reason}"
        self._scope.cancel()

    async def run(self, carrier: KafkaCarrier, caller: NodeName | None) -> None:
        """Move bytes both ways until either side closes. `caller` is this node's name if it dials."""
        with self._inner.socket, self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._deliver)
                try:
                    if caller is not None:
                        await carrier.send(self.peer, self.sequencer.encode(Kind.OPEN, str(caller).encode()))
                    with suppress(trio.BrokenResourceError):  # closed with unread input
                        while data := await self._inner.receive_some(CHUNK_BYTES):
                            await carrier.send(self.peer, self.sequencer.encode(Kind.DATA, data))
                except ConnectionError as error:
                    self.fail(str(error))
                nursery.cancel_scope.cancel()
        if not self._peer_closed:
            # Without it the peer finds out by its timeout.
            with trio.move_on_after(1), suppress(ConnectionError):
                await carrier.send(self.peer, self.sequencer.encode(Kind.CLOSE))

    async def _deliver(self) -> None:
        with suppress(trio.BrokenResourceError):  # the transport has closed its end, which `run` reads
            while self._inbox or not self._peer_closed:
                if self._inbox:
                    # All at once: on a busy node, small records arrive faster than the event loop turns.
                    data = b"".join(self._inbox)
                    self._inbox.clear()
                    for at in range(0, len(data), CHUNK_BYTES):
                        await self._inner.send_all(chunk := data[at : at + CHUNK_BYTES])
                        self._inbox_bytes -= len(chunk)
                else:
                    self._arrived = trio.Event()
                    await self._arrived.wait()
            await self._inner.send_eof()


class Tunnel:
    """The connections of the node `own` with the nodes of `regions`; without any, with all other regions."""

    def __init__(self, own: NodeName, regions: Collection[str], carrier: KafkaCarrier) -> None:
        self._own = own
        self._regions = regions
        self._carrier = carrier
        self._connections: dict[bytes, TunnelConnection] = {}
        self._callers: set[NodeName] = set()
        self._forgot_at = -math.inf
        self._counters: Counter[str] = Counter()
        self._logged_at = -math.inf
        self._nursery: trio.Nursery
        self._accept: Callable[[TunnelConnection], Awaitable[None]]

    def carries(self, region: str) -> bool:
        """Whether connections with this region go through the tunnel."""
        return region != self._own.region and (not self._regions or region in self._regions)

    async def run(
        self,
        accept: Callable[[TunnelConnection], Awaitable[None]],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Carry connections until cancelled. `accept` serves each one that a peer opens."""
        async with trio.open_nursery() as self._nursery:
            self._accept = accept
            task_status.started()
            await self._carrier.run(self._on_record, self._on_undelivered)

    async def dial(self, peer: NodeName) -> TunnelConnection:
        """Open a connection, whose `stream` the caller has to close. Raises `OSError`."""
        try:
            await self._carrier.wait_ready()
        except ConnectionError as error:
            raise ConnectionError(f"Kafka: {error}") from None
        connection = TunnelConnection(os.urandom(ID_BYTES), peer, verified=True)
        self._connections[connection.sequencer.connection] = connection
        spawn(self._nursery, self._carry, connection, self._own)
        return connection

    def statistics(self) -> dict[str, int]:
        """Counters of records that were received, rejected as malformed, missing, or not accepted by Kafka."""
        return {f"kafka_{name}": self._counters[name] for name in ("received", "rejected", "gaps", "undelivered")}

    async def _carry(self, connection: TunnelConnection, caller: NodeName | None = None) -> None:
        try:
            await connection.run(self._carrier, caller)
        finally:
            del self._connections[connection.sequencer.connection]

    async def _serve(self, connection: TunnelConnection) -> None:
        with connection.stream.socket:
            await self._accept(connection)

    def _on_record(self, data: bytes) -> None:
        self._counters["received"] += 1
        try:
            record = decode_record(data)
            connection = self._connections.get(record.connection)
            if connection is None and record.kind is Kind.OPEN:
                connection = self._open(record)
        except (PeerError, OSError) as error:
            self._reject(str(error))
            return
        # Records of a connection that has ended are normal.
        if connection is not None and not connection.failure:
            try:
                connection.receive(record)
            except PeerError as error:
                self._counters["gaps"] += 1
                connection.fail(f"records are missing: {error}")

    def _open(self, record: Record) -> TunnelConnection:
        peer = NodeName.decode(record.payload)
        if not self.carries(peer.region):
            raise PeerError(f"{peer} is not of a region in kafka.regions", cause="identity")
        unverified = sum(not each.verified for each in self._connections.values())
        if unverified >= UNVERIFIED_MAX or not self._admit(peer):
            raise PeerError("too many connections were opened without a certificate", cause="too_many")
        connection = self._connections[record.connection] = TunnelConnection(record.connection, peer, verified=False)
        spawn(self._nursery, self._carry, connection)
        spawn(self._nursery, self._serve, connection)
        return connection

    def _admit(self, caller: NodeName) -> bool:
        """Whether there is room for a caller's name, which anybody who can write to the topic can make up."""
        if caller not in self._callers and len(self._callers) >= CALLERS_MAX:
            if (now := trio.current_time()) < self._forgot_at + FORGET_SECONDS:
                return False
            self._forgot_at = now
            self._callers.clear()
            self._carrier.forget_recipients()
        self._callers.add(caller)
        return True

    def _reject(self, reason: str) -> None:
        self._counters["rejected"] += 1
        if (now := trio.current_time()) >= self._logged_at + LOG_SECONDS:
            self._logged_at = now
            logger.warning(
                "kafka: rejected a record: %s [event=kafka_rejected count=%d]", reason, self._counters["rejected"]
            )

    def _on_undelivered(self, data: bytes, reason: str) -> None:
        self._counters["undelivered"] += 1
        if (connection := self._connections.get(decode_record(data).connection)) is not None:
            connection.fail(reason)
