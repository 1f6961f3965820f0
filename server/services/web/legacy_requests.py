"""HTTP requests that are forwarded whole (request kind `HTTP`), during a rolling upgrade from release 0.1.0.

That release forwards any request, which then runs here like a client's. This one forwards commands, except for `why`
and `PUT ?type=` while nodes of 0.1.0 remain, because these do not know EW.EXPLAIN and EW.REINSTATE.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import quote_from_bytes

import msgspec
import trio

from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.features import Feature
from everwrite.server.replication.protocol.request_kinds import HTTP
from everwrite.server.services.web.execution import TOKEN_HEADER
from everwrite.server.services.web.text import Reply

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message

    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.remote import Remote

__all__ = ["LegacyRequests"]


class _Request(msgspec.Struct, array_like=True, frozen=True):
    key: bytes
    method: str
    path: bytes
    query: bytes
    body: bytes = b""
    token: bytes | None = None
    conditions: dict[str, str] = {}
    # From another region: the sender wants the key's states that this does not cover.
    question: bytes = b""


class _Response(msgspec.Struct, array_like=True, frozen=True):
    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes
    states: list[bytes] = []
    omitted: dict[bytes, dict[int, int]] = {}

    def reply(self) -> Reply:
        return Reply(self.status, [each for each in self.headers if each[0] != b"content-length"], self.body)


class LegacyRequests:
    """Sends and serves whole requests. `is_active` is `Features.is_active`."""

    def __init__(
        self,
        coordination: Coordination,
        remote: Remote,
        homes: Homes,
        is_active: Callable[[Feature], bool],
        timeout_seconds: float,
    ) -> None:
        self._coordination = coordination
        self._remote = remote
        self._homes = homes
        self._is_active = is_active
        self._timeout_seconds = timeout_seconds

    def serve(self, app: ASGIApp) -> None:
        """Have `app` answer such requests, from this region and from those for which this one is the home."""
        self._remote.servers[HTTP] = partial(_serve, app, self._homes)
        self._homes.carriers[HTTP] = self._pass_to_replica

    def is_needed(self, key: bytes, level: Level, *, writes: bool, forwarded: bool) -> bool:
        """Whether a command on `key` might reach a node of 0.1.0.

        A request that another node has `forwarded` only goes on to the home region, so that it cannot circle.
        """
        # The one cluster-wide feature: it is active once no region has such a node.
        if self._is_active(Feature.REDIS_TYPES):
            return False
        if not self._coordination.executes(key, level.routed_as):
            return not forwarded
        return writes and self._homes.home_of(key) is not None

    async def why(self, key: bytes) -> Reply:
        """The answer of a replica to `why`. Raises what `Remote.route` raises."""
        return await self._ask_replica(_Request(key, "GET", _path_of(key) + b"/why", b""), Level.ONE)

    async def reinstate(
        self, key: bytes, kind: str, level: Level, headers: Mapping[bytes, bytes], body: bytes
    ) -> Reply:
        """The answer of a replica, or else of the home region, to `PUT ?type=`. Raises what `Homes.write` raises."""
        # The receiver may have another default level.
        query = f"type={kind}&consistency={level.name}".encode()
        request = _Request(key, "PUT", _path_of(key), query, body, headers.get(TOKEN_HEADER))
        if not self._coordination.executes(key, level.routed_as):
            return await self._ask_replica(request, level)
        deadline = trio.current_time() + self._timeout_seconds
        payload = msgspec.msgpack.encode(msgspec.structs.replace(request, question=self._homes.question([key])))
        answer = await self._homes.write([key], HTTP, payload, level, self._timeout_seconds)
        response = msgspec.msgpack.decode(answer, type=_Response)
        shown_at, seconds = level if response.status < 400 else Level.ONE, deadline - trio.current_time()
        await self._homes.show([key], response.states, shown_at, seconds, omitted=response.omitted)
        return response.reply()

    async def _ask_replica(self, request: _Request, level: Level) -> Reply:
        answer = await self._remote.route(
            request.key, HTTP, msgspec.msgpack.encode(request),
            writes=request.method == "PUT", seconds=self._timeout_seconds, level=level.routed_as,
        )  # fmt: skip
        return msgspec.msgpack.decode(answer, type=_Response).reply()

    async def _pass_to_replica(self, payload: bytes, seconds: float) -> bytes:
        key = msgspec.msgpack.decode(payload, type=_Request).key
        return await self._remote.route(key, HTTP, payload, writes=True, seconds=seconds, level=Level.LOCAL_QUORUM)


def _path_of(key: bytes) -> bytes:
    return b"/v1/keys/" + quote_from_bytes(key, safe="").encode()


async def _serve(app: ASGIApp, homes: Homes, payload: bytes, _seconds: float) -> bytes:
    request = msgspec.msgpack.decode(payload, type=_Request)
    messages: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request", "body": request.body, "more_body": False}

    async def send(message: Message) -> None:
        messages.append(message)

    headers = [(name.encode(), text.encode("latin-1")) for name, text in request.conditions.items()]
    if request.token is not None:
        headers.append((TOKEN_HEADER, request.token))
    target = {"raw_path": request.path, "query_string": request.query}
    await app({"type": "http", "method": request.method, "headers": headers, **target}, receive, send)
    start, body = messages[0], b"".join(each.get("body", b"") for each in messages[1:])
    states = homes.beyond(request.question)
    omitted = homes.omitted([request.key], states) if request.question else {}
    return msgspec.msgpack.encode(_Response(start["status"], start["headers"], body, states, omitted))
