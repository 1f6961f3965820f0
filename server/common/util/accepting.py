"""Accept loops that take connections in batches and outlive a shortage of descriptors.

A trio listener yields one connection per turn of the event loop. When turns are long and clients arrive in crowds, a
health check would time out in the backlog behind them.
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

__all__ = ["AT_ONCE", "accept", "backlog", "serve"]

logger = logging.getLogger("everwrite.server")

AT_ONCE: Final = 64
RETRY_SECONDS: Final = 0.1
# These mean that the listener itself is unusable; anything else concerns one connection or a passing shortage.
_FATAL: Final = (errno.EBADF, errno.EINVAL, errno.ENOTSOCK)


async def accept[Stream: trio.abc.Stream](
    listener: trio.abc.Listener[Stream], room: Callable[[], int] = lambda: AT_ONCE
) -> list[Stream | trio.SocketStream]:
    """Wait for a connection, and return it with those that came with it, up to `room()` and AT_ONCE.

    While the process is out of descriptors or buffers, connections wait in the backlog; that is logged once.
    Raises `OSError` only if the listener is unusable.
    """
    streams: list[Stream | trio.SocketStream] = []
    logged = False
    while not streams:
        try:
            streams.append(await listener.accept())
        except OSError as error:
            if error.errno in _FATAL:
                raise
            if not logged:
                logger.warning("accept failed, and is retried: %s [event=accept_failed]", error)
                logged = True
            await trio.sleep(RETRY_SECONDS)
    return [*streams, *backlog(listener, min(room(), AT_ONCE) - 1)]


def backlog[Stream: trio.abc.Stream](listener: trio.abc.Listener[Stream], count_max: int) -> list[trio.SocketStream]:
    """Accept up to `count_max` connections that are waiting already, without blocking."""
    streams: list[trio.SocketStream] = []
    if isinstance(listener, trio.SocketListener):
        # Not a duplicate: the first connection may have taken the last descriptor.
        listening = socket.socket(fileno=listener.socket.fileno())
        try:
            listening.setblocking(False)
            while len(streams) < count_max:
                try:
                    taken = listening.accept()[0]
                except OSError:
                    break  # there are no more, or the next call is told why
                streams.append(trio.SocketStream(trio.socket.from_stdlib_socket(taken)))
        finally:
            listening.detach()
    return streams


async def serve(
    handler: Callable[[trio.SocketStream], Awaitable[object]], listeners: Iterable[trio.SocketListener]
) -> None:
    """Run `handler` for each connection until cancelled. Each stream is closed after it, the listeners at the end."""

    async def handle(stream: trio.SocketStream) -> None:
        try:
            await handler(stream)
        finally:
            await trio.aclose_forcefully(stream)

    async def listen(listener: trio.SocketListener) -> None:
        async with listener:
            while True:
                for stream in await accept(listener):
                    nursery.start_soon(handle, stream)

    async with trio.open_nursery() as nursery:
        for listener in listeners:
            nursery.start_soon(listen, listener)
