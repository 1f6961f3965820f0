"""Host name lookups that cannot use up the threads of other work."""

import socket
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

    async def getaddrinfo(
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> Any:
        """See `socket.getaddrinfo`."""
        return await trio.to_thread.run_sync(
            socket.getaddrinfo, host, port, family, type, proto, flags, abandon_on_cancel=True, limiter=self._limiter
        )

    async def getnameinfo(self, sockaddr: tuple[str, int] | tuple[str, int, int, int], flags: int) -> tuple[str, str]:
        """See `socket.getnameinfo`."""
        return await trio.to_thread.run_sync(
            socket.getnameinfo, sockaddr, flags, abandon_on_cancel=True, limiter=self._limiter
        )
