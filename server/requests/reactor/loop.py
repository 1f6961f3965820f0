"""The trio side of the frontend: wait until its sockets are ready, tick, let others run."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from everwrite.server.common.util.native_loop import NativeLoop
from everwrite.server.requests.reactor.ticker import Ticker

if TYPE_CHECKING:
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["close_frontend", "serve_frontend"]


async def serve_frontend(
    frontend: Frontend,
    apart: Callable[[Callable[[], None]], Callable[[], None]] = lambda serve: serve,
    crowded: Callable[[], bool] = lambda: False,
    loop: NativeLoop | None = None,
) -> None:
    """Serve until `close_frontend` (then it returns) or cancellation.

    `apart` is `Gate.apart`, where there is one. While the store is `crowded` no commands are run: their writes would
    keep the loop waiting. `loop` is shared with the node's other services.
    A node shuts down so: `frontend.drain()`, wait with a deadline for `frontend.connected_clients`
    to become 0 while this function goes on running, `close_frontend(frontend)`.
    """
    await (loop or NativeLoop(frontend.stalls)).run(Ticker(frontend, apart, crowded))


def close_frontend(frontend: Frontend) -> None:
    """Close every connection at once and let `serve_frontend` return. Idempotent."""
    if frontend.fileno() >= 0:
        trio.lowlevel.notify_closing(frontend.fileno())
        frontend.close_all()
