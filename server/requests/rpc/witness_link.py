"""A data node's connection to the witness.

It is no replication link. The witness is in no ring and no peer table, so nothing that stores, counts or waits for
data knows of it. Only the owners of a `WitnessLink` can send it anything: they are the voters.
"""

import itertools
import math
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final

import trio

from everwrite.errors import EverwriteError, PeerError
from everwrite.server.common.settings.global_config import WITNESS_NODE, voter
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.settings.witness_settings import WitnessAddress
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.wire.codec import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from everwrite.server.replication.protocol.wire.messages import Forward, Forwarded
from everwrite.server.replication.replicator.network.connection import CONNECTION_ERRORS
from everwrite.server.replication.replicator.network.exchanges import dial, next_message
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket
from everwrite.server.requests.rpc.rpc import Outcome

__all__ = ["WitnessLink"]

_LOST: Final = Outcome(None)


class WitnessLink:
    """The witness as one node knows it. `WitnessAgent` sets the attributes.

    Attributes:
        region: Its name; empty if the cluster has no witness.
        store_id: That of its data directory when it last answered; None before.
        is_up: It answers on the current connection.
        stale: `HomeGrantor.stale` of its last reply.
    """

    def __init__(self) -> None:
        self.region = ""
        self.store_id: int | None = None
        self.is_up = False
        self.stale: dict[bytes, str] = {}
        self._tls: TlsSocket | None = None
        self._numbers = itertools.count(1)
        self._calls: dict[int, trio.MemorySendChannel[Outcome]] = {}
        self._flushing = trio.Lock()

    @property
    def voter(self) -> str:
        """Its name among the voters of documents and moves; empty before it has answered."""
        return "" if self.store_id is None else voter(self.region, WITNESS_NODE, self.store_id)

    async def ask(self, kind: int, payload: bytes, seconds: float) -> Outcome:
        """Send a request, and wait at most `seconds` for the reply."""
        if (tls := self._tls) is None:
            return Outcome(None, sent=False)
        number = next(self._numbers)
        self._calls[number], reply = trio.open_memory_channel[Outcome](1)
        try:
            with trio.move_on_after(seconds):
                tls.write(encode_frame(Forward(number, kind, 0, 2, math.ceil(1000 * seconds), 1, payload)))
                if tls.waiting:
                    async with self._flushing:
                        await tls.flush()
                return await reply.receive()
        except CONNECTION_ERRORS:
            pass  # `connect` reports the cause
        finally:
            self._calls.pop(number, None)
        return _LOST

    async def connect(self, config: NodeConfig, witness: WitnessAddress, use: Callable[[], Awaitable[str]]) -> str:
        """Keep one connection while `use` runs. Returns why it has ended: the result of `use`, or a failure."""
        try:
            with closing(await dial(config, PeerAddress(witness.region, None, witness.address))) as self._tls:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read, self._tls)
                    cause = await use()
                    nursery.cancel_scope.cancel()
        except* (*CONNECTION_ERRORS, EverwriteError, trio.TooSlowError) as group:
            cause = str(group.exceptions[0]) or "it does not answer in time"
        finally:
            self._tls, self.is_up = None, False
            while self._calls:
                self._calls.popitem()[1].send_nowait(_LOST)
        return cause

    async def _read(self, tls: TlsSocket) -> None:
        decoder = FrameDecoder(FRAME_BYTES_MAX)
        while isinstance(message := await next_message(tls, decoder, math.inf), Forwarded):
            if (call := self._calls.pop(message.number, None)) is not None:
                call.send_nowait(Outcome(None, message.refused) if message.refused else Outcome(message.replies))
        raise PeerError('it runs as a data node: give it roles = ["witness"] and an empty directory')
