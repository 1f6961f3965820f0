"""Host name lookups that cannot use up the threads of other work."""

import socket
from functools import partial
from typing import Any, Final

import trio

__all__ = ["NameLookups"]

THREADS_MAX: Final = 32


class NameLookups(trio.abc.HostnameResolver):
    """The system's resolver, without a cache, behind its own thread limit.

    While a name server is silent, each dial abandons a thread in `getaddrinfo`. Under trio's shared limit these would
    stall the disk probe, the conflict journal and every other user of a thread.
    """

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(THREADS_MAX)

    async def getaddrinfo(self, *arguments: Any, **named: Any) -> Any:
        """See `socket.getaddrinfo`."""
        look_up = partial(socket.getaddrinfo, *arguments, **named)
        return await trio.to_thread.run_sync(look_up, abandon_on_cancel=True, limiter=self._limiter)

    async def getnameinfo(self, sockaddr: tuple[str, int] | tuple[str, int, int, int], flags: int) -> tuple[str, str]:
        """See `socket.getnameinfo`."""
        return await trio.to_thread.run_sync(
            socket.getnameinfo, sockaddr, flags, abandon_on_cancel=True, limiter=self._limiter
        )
