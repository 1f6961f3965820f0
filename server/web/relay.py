"""HTTP requests of keys that other nodes answer for, or other regions write: carried there, answered here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.errors import Unavailable
from everwrite.server.peers.request_kinds import HTTP
from everwrite.server.quorum.remote import ask_for_key
from everwrite.server.util.consistency import Level

if TYPE_CHECKING:
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote
    from everwrite.server.reactor.frontend import Frontend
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
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        homes: Homes,
        app: _App,
        timeout_seconds: float,
    ) -> None:
        self._homes = homes
        self._frontend = frontend
        self._coordination = coordination
        self._remote = remote
        self._app = app
        self._timeout_seconds = timeout_seconds
        remote.servers[HTTP] = self.serve
        homes.carriers[HTTP] = self._serve_region

    def needed(self, key: bytes) -> bool:
        """Whether requests of this key are another node's to answer."""
        return not self._frontend.quorums.serves(key)

    def home_of(self, method: str, key: bytes) -> str | None:
        """The region that a request has to wait for, or go to, since it writes a key whose home that is."""
        return self._homes.home_of(key) if method in ("PUT", "DELETE") else None

    async def fetch(self, request: RelayedRequest, *, home: Level | None = None) -> RelayedResponse:
        """Have a request answered by a node that answers for its key; raises what `ask_for_key` raises.

        `home`: by the key's home, and the level at which it shows here then; raises what `Homes` raises.
        """
        if home is not None:
            keys, deadline = [request.key], trio.current_time() + self._timeout_seconds
            request = msgspec.structs.replace(request, question=self._homes.question(keys))
            data = await self._homes.write(keys, HTTP, msgspec.msgpack.encode(request), home, self._timeout_seconds)
            response = msgspec.msgpack.decode(data, type=RelayedResponse)
            # What has failed there is told as it is: nothing of it has to show here.
            home = home if response.status < 400 else Level.ONE
            await self._homes.show(keys, response.states, home, deadline - trio.current_time())
            return response
        answer = await self._pass_on(request, self._timeout_seconds)
        return msgspec.msgpack.decode(answer, type=RelayedResponse)

    async def _pass_on(self, request: RelayedRequest, seconds: float) -> bytes:
        return await ask_for_key(
            self._coordination,
            self._remote,
            request.key,
            HTTP,
            msgspec.msgpack.encode(request),
            writes=request.method not in ("GET", "HEAD"),
            seconds=seconds,
        )

    async def _serve_region(self, payload: bytes, seconds: float) -> bytes:
        """Answer another region's request, at whichever node of this one answers for its key."""
        request = msgspec.msgpack.decode(payload, type=RelayedRequest)
        return await (self._pass_on(request, seconds) if self.needed(request.key) else self.serve(payload, seconds))

    async def serve(self, payload: bytes, _seconds: float) -> bytes:
        """Answer a request of another node. Raises `Unavailable` when its key isn't this node's to answer for."""
        request = msgspec.msgpack.decode(payload, type=RelayedRequest)
        if self.needed(request.key):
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
