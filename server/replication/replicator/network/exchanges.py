"""Peer connections that carry requests and replies, but no log: those of a table repair, and of a witness."""

from contextlib import ExitStack, closing
from typing import Final

import trio

from everwrite.errors import PeerError
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.util.addresses import split_address
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.wire.codec import FrameDecoder
from everwrite.server.replication.protocol.wire.messages import Message
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket

__all__ = ["DIAL_SECONDS", "dial", "next_message"]

DIAL_SECONDS: Final = 3.0
READ_BYTES: Final = 1 << 18


async def dial(config: NodeConfig, peer: PeerAddress) -> TlsSocket:
    """Connect to a peer. Raises OSError, `trio.TooSlowError`, or `PeerError` if another one answers."""
    assert config.certs is not None, "a node with peers has certificates"
    context = certs.client_context(config.certs)
    with ExitStack() as undo, trio.fail_after(DIAL_SECONDS):
        tls = undo.enter_context(closing(TlsSocket(await trio.open_tcp_stream(*split_address(peer.address)), context)))
        await tls.handshake()
        found = certs.peer_identity(tls)
        if found != (config.cluster, peer.region, peer.node or found[2]):
            raise PeerError(f"{peer.address} has another node's certificate: {'/'.join(found)}", cause="identity")
        undo.pop_all()
    return tls


async def next_message(tls: TlsSocket, decoder: FrameDecoder, silence_seconds: float) -> Message:
    """Read one message. Raises ConnectionError at the end, and `trio.TooSlowError` after `silence_seconds`."""
    while (message := decoder.next_message()) is None:
        with trio.fail_after(silence_seconds):
            while (data := tls.read_now(READ_BYTES)) is None:
                await tls.readable()
        if not data:
            raise ConnectionError("closed by the peer")
        decoder.feed(data)
    return message
