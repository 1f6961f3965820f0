"""Requests over HTTP that are refused while a node has more to do than it can, those of a low priority first.

Only what clients ask of keys is: whoever looks after the node gets in.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from everwrite.server.requests.overload.admission_queue import Gate, turn_seconds
from everwrite.server.requests.reactor.shedding import Shedding
from everwrite.server.services.web.bodies import error_response
from everwrite.server.services.web.transport.adapter import GONE_KEY

__all__ = ["admitted", "never_refused", "shedding_low", "turn_seconds"]

_KEYS: Final = b"/v1/keys/"
_WITHOUT_KEY: Final = (b"/v1/keys", b"/v1/batch")
# Below the path of a key: what only operators ask.
_WHY: Final = b"why"


def shedding_low(app: ASGIApp, shedding: Shedding, wait: Callable[[], Awaitable[float]] = turn_seconds) -> ASGIApp:
    """An application that answers 503 in place of `app` where `shedding` refuses a key after a `wait`."""

    async def shed(scope: Scope, receive: Receive, send: Send) -> None:
        keys = _keys_of(scope.get("raw_path") or b"") if shedding.active else None
        if keys and shedding.refuses(keys[0], await wait()):
            text = "the node is overloaded, and the bucket has a low priority; nothing was done: try again later"
            await _refusal(text)(scope, receive, send)
            return
        await app(scope, receive, send)

    return shed


def admitted(app: ASGIApp, gate: Gate, seconds: float = math.inf) -> ASGIApp:
    """An application that answers requests of keys once they have come through the gate, or 503 when they don't.

    `seconds`: how long they may wait there.
    """

    async def enter(scope: Scope, receive: Receive, send: Send) -> None:
        keys = _keys_of(scope.get("raw_path") or b"")
        if keys is None:
            await app(scope, receive, send)
            return
        host, _ = scope.get("client") or ("unknown", 0)
        if why := await gate.enter(keys, seconds, scope.get(GONE_KEY, lambda: False), host):
            await _refusal(why)(scope, receive, send)
            return
        try:
            await app(scope, receive, send)
        finally:
            gate.leave()

    return enter


def never_refused(path: bytes) -> bool:
    """For `HttpServer.always`: whether a path may use the connections that are reserved for probes and operators."""
    # A feed would never give its connection back.
    return _keys_of(path) is None and path != b"/v1/changes"


def _keys_of(path: bytes) -> list[bytes] | None:
    """The key in the path of a data request, if it has one; None for all that is never refused."""
    if path in _WITHOUT_KEY:
        return []
    key, _, below = path.removeprefix(_KEYS).partition(b"/")
    return [unquote_to_bytes(key)] if path.startswith(_KEYS) and below != _WHY else None


def _refusal(text: str) -> Response:
    return error_response(503, "overloaded", text, {"retry-after": "1"}, outcome="not applied")
