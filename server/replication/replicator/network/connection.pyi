from collections.abc import Callable
from typing import Final, final

import trio

from everwrite.server.replication.protocol.wire.outbox import Outbox
from everwrite.server.replication.replicator.network.pump import Pump
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket

__all__ = ["CLOSE_SECONDS", "CONNECTION_ERRORS", "PeerConnection"]

SEND_SECONDS: Final[float]
CLOSE_SECONDS: Final[float]
CONNECTION_ERRORS: Final[tuple[type[trio.BrokenResourceError], type[trio.ClosedResourceError], type[OSError]]]

@final
class PeerConnection:
    number: int
    tls: TlsSocket
    outbox: Outbox
    scope: trio.CancelScope
    def __init__(
        self,
        number: int,
        tls: TlsSocket,
        on_taken: Callable[[], object],
        reader: Pump,
    ) -> None: ...
    def pump(self, now: float) -> None: ...
    def end_input(self, error: Exception | None = None) -> None: ...
    async def wait_input_end(self) -> str: ...
    async def write(self) -> str: ...
    def close(self) -> None: ...
