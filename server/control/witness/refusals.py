"""What the client ports of a witness answer: an error that names the cause, and a liveness probe."""

import json
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.util.fair_shares import ConnectionLimit

__all__ = ["ClientRefusals"]

# Clients must not use up the descriptors or the memory that the voters need.
CONNECTIONS_MAX: Final = 64
CONNECTION_SECONDS: Final = 5.0
REQUEST_BYTES_MAX: Final = 64 << 10

_ARRAY: Final = re.compile(rb"\*(\d{1,9})\r\n")
_BULK: Final = re.compile(rb"\$(\d{1,9})\r\n")


class ClientRefusals:
    """The handlers of the Redis and HTTP ports of the witness `region`. They keep and log nothing of a request."""

    def __init__(self, region: str, tls: ClientTls | None) -> None:
        self._text = f"{region} is a witness, which stores no keys and serves no clients: connect to a data region"
        self._tls = tls
        self._connections = ConnectionLimit("client connections", CONNECTIONS_MAX)

    async def redis(self, stream: trio.SocketStream) -> None:
        """Refuse each command, since clients ignore the errors of those that set up a connection."""
        await self._serve(stream, self._tls.redis_context() if self._tls else None, self._refuse_commands)

    async def http(self, stream: trio.SocketStream) -> None:
        """Answer /livez, and refuse all else. That includes /readyz, so that no load balancer sends clients here."""
        await self._serve(stream, self._tls.http_context() if self._tls else None, self._refuse_request)

    async def _serve(
        self,
        stream: trio.SocketStream,
        context: ssl.SSLContext | None,
        refuse: Callable[[trio.abc.Stream], Awaitable[None]],
    ) -> None:
        client = stream if context is None else trio.SSLStream(stream, context, server_side=True, https_compatible=True)
        with (
            self._connections.hold(stream.socket),
            trio.move_on_after(CONNECTION_SECONDS),
            suppress(trio.BrokenResourceError),
        ):
            await refuse(client)
            # Closing with unread input would reset the connection, and lose the reply.
            while await client.receive_some():
                pass

    async def _refuse_commands(self, client: trio.abc.Stream) -> None:
        error, unanswered = f"-ERR {self._text}\r\n".encode(), b""
        while data := await client.receive_some():
            unanswered += data
            while size := _command_size(unanswered):
                unanswered = unanswered[size:]
                await client.send_all(error)
            if len(unanswered) > REQUEST_BYTES_MAX:
                await client.send_all(error)
                return

    async def _refuse_request(self, client: trio.abc.Stream) -> None:
        head = b""
        while b"\n" not in head and len(head) < REQUEST_BYTES_MAX and (data := await client.receive_some()):
            head += data
        status, shown = "503 Service Unavailable", json.dumps({"error": {"code": "witness", "message": self._text}})
        if re.match(rb"(GET|HEAD) /livez[ ?]", head):
            status, shown = "200 OK", json.dumps({"live": True})
        fields = f"content-type: application/json\r\ncontent-length: {len(shown)}\r\nconnection: close"
        body = "" if head.startswith(b"HEAD ") else shown
        await client.send_all(f"HTTP/1.1 {status}\r\n{fields}\r\n\r\n{body}".encode())


def _command_size(data: bytes) -> int:
    """The bytes of the first command; 0 if it is incomplete. Anything but an array counts as an inline command."""
    if (array := _ARRAY.match(data)) is None:
        return data.find(b"\n") + 1
    end = array.end()
    for _ in range(int(array[1])):
        if (bulk := _BULK.match(data, end)) is None:
            return 0
        end = bulk.end() + int(bulk[1]) + 2
    return end if end <= len(data) else 0
