"""Connections that wait to be accepted, taken together.

A listener of trio's gives one in each turn of the loop. Where turns take long, and clients come in crowds, a health
check would wait behind them until it is given up.
"""

from __future__ import annotations

import socket
from typing import Final

import trio

__all__ = ["AT_ONCE", "accept"]

AT_ONCE: Final = 64


async def accept(listener: trio.abc.Listener[trio.abc.Stream]) -> list[trio.abc.Stream]:
    """Wait for a connection; it, and up to AT_ONCE that have come with it. Raises what `listener.accept` raises."""
    streams = [await listener.accept()]
    if isinstance(listener, trio.SocketListener):
        # Not a duplicate: the first connection may have taken the last descriptor.
        listening = socket.socket(fileno=listener.socket.fileno())
        try:
            listening.setblocking(False)
            while len(streams) < AT_ONCE:
                try:
                    taken = listening.accept()[0]
                except OSError:
                    break  # there are no more, or the next one is told why
                streams.append(trio.SocketStream(trio.socket.from_stdlib_socket(taken)))
        finally:
            listening.detach()
    return streams
