"""Requests over HTTP that are refused while a node has more to do than it can, those of a low priority first.

Only what clients ask of keys is: whoever looks after the node gets in.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from starlette.responses import Response

from everwrite.server.quorum.admission_queue import BUSY, Gate, turn_seconds
from everwrite.server.reactor.shedding import Shedding
from everwrite.server.web.adapter import GONE_KEY, error_json
from everwrite.server.web.bodies import error_response

__all__ = ["admitted", "never_refused", "quick_refusal", "shedding_low", "turn_seconds"]

_KEYS: Final = b"/v1/keys/"
# Below the path of a key: what only operators ask.
_WHY: Final = b"why"
# A request line and headers without anything that a parser would have to judge.
_PLAIN: Final = re.compile(
    rb"(?:GET|PUT|DELETE) (/v1/keys/[!->@-~]*+)[!-~]*+ HTTP/1\.1\r\n(?:[!-9;-~]++:[\t -~]*+\r\n)*+\r\n"
)
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *([0-9]{1,9}) *(?=\r\n)", re.IGNORECASE)
# What says more of the request's end, or of the connection's.
_FRAMED: Final = re.compile(rb"\r\n(?:transfer-encoding|connection|expect|upgrade):", re.IGNORECASE)
RETRY_AFTER_SECONDS: Final = "1"

Message = MutableMapping[str, Any]
App = Callable[[Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]], Awaitable[None]]


def shedding_low(app: App, shedding: Shedding, wait: Callable[[], Awaitable[float]] = turn_seconds) -> App:
    """An application that answers 503 in place of `app` where `shedding` refuses a key after a `wait`."""

    async def shed(scope: Message, receive: Any, send: Any) -> None:
        key = _key_of(scope.get("raw_path") or b"") if shedding.active else None
        if key is not None and shedding.refuses(key, await wait()):
            text = "the node has too much to do, and the bucket a low priority; nothing was done: try again later"
            await _refusal(text)(scope, receive, send)
            return
        await app(scope, receive, send)

    return shed


def admitted(app: App, gate: Gate, seconds: float = math.inf) -> App:
    """An application that answers requests of keys once they have come through the gate, or 503 when they don't.

    `seconds`: how long they may wait there.
    """

    async def enter(scope: Message, receive: Any, send: Any) -> None:
        key = _key_of(scope.get("raw_path") or b"")
        if key is None:
            await app(scope, receive, send)
            return
        if why := await gate.enter([key], seconds, scope.get(GONE_KEY, lambda: False)):
            await _refusal(why)(scope, receive, send)
            return
        try:
            await app(scope, receive, send)
        finally:
            gate.leave()

    return enter


def quick_refusal(gate: Gate) -> Callable[[bytes], bytes | None]:
    """For `HttpServer.refuse`: the answer to bytes that are one request of a key which the gate turns away.

    What takes a parser to tell is left to it, and to `admitted`. Refusing what is too much must cost little beside
    serving the rest.
    """
    body = error_json("overloaded", BUSY)
    answer = (
        b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: %s\r\n"
        b"content-length: %d\r\nserver: everwrite\r\n\r\n%s" % (RETRY_AFTER_SECONDS.encode(), len(body), body)
    )

    def refuse(data: bytes) -> bytes | None:
        found = _PLAIN.match(data) if gate.crowded else None
        if found is None or _FRAMED.search(data, found.end(1), found.end()):
            return None
        lengths = _LENGTH.findall(data, found.end(1), found.end())
        whole = found.end() + (int(lengths[0]) if lengths else 0) == len(data)
        key = _key_of(found[1]) if whole and len(lengths) < 2 else None
        if key is None:
            return None
        if gate.turns_away([key]):
            return answer
        gate.expect()
        return None

    return refuse


def never_refused(path: bytes) -> bool:
    """For `HttpServer.always`: whether a path is none that clients ask of a key."""
    return _key_of(path) is None


def _key_of(path: bytes) -> bytes | None:
    """The key of which a client asks something; None for all that is never refused."""
    key, _, below = path.removeprefix(_KEYS).partition(b"/")
    return unquote_to_bytes(key) if path.startswith(_KEYS) and below != _WHY else None


def _refusal(text: str) -> Response:
    return error_response(503, "overloaded", text, {"retry-after": RETRY_AFTER_SECONDS})
