"""Whole HTTP requests that another node answers (request kind `HTTP`).

This node sends only the two requests that no command expresses, `why` and `PUT ?type=`. Earlier releases send any.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

import msgspec
import trio

from everwrite.errors import Unavailable
from everwrite.server.peers.request_kinds import HTTP
from everwrite.server.quorum.remote import ask_for_key
from everwrite.server.util.consistency import Level

if TYPE_CHECKING:
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote
    from everwrite.server.services.homes import Homes

__all__ = ["TOKEN_HEADER", "HttpRelay", "RelayedRequest", "RelayedResponse"]

# Of requests and responses: the token of a session.
TOKEN_HEADER: Final = b"x-everwrite-token"

_Message = MutableMapping[str, Any]
_App = Callable[[_Message, Callable[[], Awaitable[_Message]], Callable[[_Message], Awaitable[None]]], Awaitable[None]]


class RelayedRequest(msgspec.Struct, array_like=True, frozen=True):
    """A request; `path` is as it was sent, `key` what it is about, `token` its session's.

    `conditions`: the headers of preconditions, by name.
    """

    key: bytes
    method: str
    path: bytes
    query: bytes
    body: bytes = b""
    token: bytes | None = None
    conditions: dict[str, str] = {}
    # Of one that another region carries out: what that is to tell more of the key than this covers.
    question: bytes = b""

    @property
    def level(self) -> Level:
        """The level that routes it, from the query, where the sender puts it; ONE for `why`, which has none."""
        with suppress(ValueError):
            return Level.parse(dict(parse_qsl(self.query.decode("latin-1"))).get("consistency", "")).routed_as
        return Level.ONE


class RelayedResponse(msgspec.Struct, array_like=True, frozen=True):
    """What it was answered."""

    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes
    states: list[bytes] = []


class HttpRelay:
    """See the module. `app` answers what other nodes relay to this one."""

    def __init__(
        self,
        coordination: Coordination,
        remote: Remote,
        homes: Homes,
        app: _App,
        timeout_seconds: float,
    ) -> None:
        self._homes = homes
        self._coordination = coordination
        self._remote = remote
        self._app = app
        self._timeout_seconds = timeout_seconds
        remote.servers[HTTP] = self.serve
        homes.carriers[HTTP] = self._route

    def needed(self, key: bytes, level: Level) -> bool:
        """Whether another node of the region runs requests of this key at this level."""
        return not self._coordination.executes(key, level.routed_as)

    async def fetch(self, request: RelayedRequest, level: Level) -> RelayedResponse:
        """The answer of the node that runs requests of the key or, if that is this one, of the key's home region.

        Raises what `ask_for_key` and `Homes.write` raise.
        """
        keys, seconds = [request.key], self._timeout_seconds
        if request.method == "PUT" and not self.needed(request.key, level):
            deadline = trio.current_time() + seconds
            request = msgspec.structs.replace(request, question=self._homes.question(keys))
            data = await self._homes.write(keys, HTTP, msgspec.msgpack.encode(request), level, seconds)
            response = msgspec.msgpack.decode(data, type=RelayedResponse)
            # What has failed there is told as it is: nothing of it has to show here.
            level = level if response.status < 400 else Level.ONE
            await self._homes.show(keys, response.states, level, deadline - trio.current_time())
            return response
        answer = await self._route(msgspec.msgpack.encode(request), seconds)
        return msgspec.msgpack.decode(answer, type=RelayedResponse)

    async def _route(self, payload: bytes, seconds: float) -> bytes:
        """Have a request answered by the node of this region that runs it, which may be this one."""
        request = msgspec.msgpack.decode(payload, type=RelayedRequest)
        return await ask_for_key(
            self._coordination, self._remote, request.key, HTTP, payload,
            writes=request.method not in ("GET", "HEAD"), seconds=seconds, level=request.level,
        )  # fmt: skip

    async def serve(self, payload: bytes, _seconds: float) -> bytes:
        """Answer a request of another node. Raises `Unavailable` when its key isn't this node's to answer for."""
        request = msgspec.msgpack.decode(payload, type=RelayedRequest)
        if self.needed(request.key, request.level):
            raise Unavailable("this node doesn't answer for the key", required=1, alive=0)
        start: list[_Message] = []
        pieces: list[bytes] = []

        async def receive() -> _Message:
            return {"type": "http.request", "body": request.body, "more_body": False}

        async def send(message: _Message) -> None:
            if message["type"] == "http.response.start":
                start.append(message)
            else:
                pieces.append(message.get("body", b""))

        scope: _Message = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": "1.1",
            "method": request.method,
            "scheme": "http",
            "path": request.path.decode("latin-1"),
            "raw_path": request.path,
            "query_string": request.query,
            "root_path": "",
            "headers": [
                *([] if request.token is None else [(TOKEN_HEADER, request.token)]),
                *((name.encode(), text.encode("latin-1")) for name, text in request.conditions.items()),
            ],
            "client": None,
            "server": None,
        }
        await self._app(scope, receive, send)
        states = self._homes.beyond(request.question)
        response = RelayedResponse(start[0]["status"], list(start[0].get("headers", ())), b"".join(pieces), states)
        return msgspec.msgpack.encode(response)
