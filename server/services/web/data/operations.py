"""Data routes as translations to commands. Sans-I/O.

A handler is a generator. It yields a command, is sent the decoded reply or has its error thrown in, and returns the
content. The fast path drives it with callbacks and the ASGI route with a task, so each route exists once.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from everwrite.server.common.settings.consistency import Level
from everwrite.server.services.admin.replication_commands import WITHIN_MS_MAX
from everwrite.server.services.web.specs import CONSISTENCY, Parameter, Spec, duration
from everwrite.server.services.web.transport.text import JSON_TYPE, Reply

__all__ = ["KEY", "RAW_TYPE", "Call", "Command", "Operation", "Operations", "Steps", "json_reply", "reply_of"]

Command = Sequence[bytes]
Steps = Generator[Command, Any, Any]  # the result goes to `reply_of`

# Stands for the request's key in `Operation.right`.
KEY: Final = b"{}"
RAW_TYPE: Final = b"content-type", b"application/octet-stream"

_MAX_STALENESS: Final = duration("max_staleness", "Bounded staleness across regions.", "ms", WITHIN_MS_MAX)
_TOKEN: Final = Parameter("X-Everwrite-Token", "The session token; empty to begin a session.")
_IDEMPOTENCY_KEY: Final = Parameter(
    "Idempotency-Key",
    "A unique string. For 10 minutes, a retry with it is answered as before and not applied again.",
    {"type": "string", "minLength": 1, "maxLength": 255},
)
_IF_NONE_MATCH: Final = Parameter("If-None-Match", "Entity tags; if one matches, the answer is 304.")


@dataclass(slots=True)
class Call:
    """A parsed request.

    Attributes:
        key, name: The key, and the field or member, in the path; empty if it has none.
        query: The parsed query parameters.
        headers: By lower-case name.
        body: Decoded as the operation's `Spec` says.
        level: Of the next command. None in a request without a key and without a level: its keys decide.
        authorize: Raises `ApiError` unless the user may run a command. The guard has checked `Operation.right`.
    """

    key: bytes
    name: bytes
    query: Mapping[str, Any]
    headers: Mapping[bytes, bytes]
    body: Any
    level: Level | None
    authorize: Callable[[Command], None]


@dataclass(frozen=True, slots=True)
class Operation:
    """One method of a data route. `right` is the command that a user must be allowed to run."""

    method: str
    path: str
    right: tuple[bytes, ...]
    spec: Spec
    handler: Callable[[Call], Steps]


class Operations(list[Operation]):
    """The operations of a module, in the order of their declaration."""

    def add(
        self,
        route: str,
        right: str,
        *,
        query: Sequence[Parameter] = (),
        headers: Sequence[Parameter] = (),
        body: Any = None,
        response: Any = None,
        other_statuses: Mapping[int, str] | None = None,
    ) -> Callable[[Callable[[Call], Steps]], Operation]:
        """Make a handler the operation `route` ("METHOD PATH"). In the words of `right`, `{}` is the key."""
        method, path = route.split()
        reads = method == "GET"
        spec = Spec(
            [*query, CONSISTENCY, *([_MAX_STALENESS] if reads else [])],
            [*headers, _TOKEN, _IF_NONE_MATCH if reads else _IDEMPOTENCY_KEY],
            body,
            response,
            other_statuses={**(other_statuses or {}), **({304: "The entity tag matches."} if reads else {})},
        )
        words = tuple(KEY if word == KEY else word for word in right.encode().split())

        def declare(handler: Callable[[Call], Steps]) -> Operation:
            self.append(Operation(method, path, words, spec, handler))
            return self[-1]

        return declare


def json_reply(content: object) -> Reply:
    """200 with JSON."""
    return Reply(200, [JSON_TYPE], msgspec.json.encode(content) + b"\n")


def reply_of(content: object) -> Reply:
    """The response for the result of a handler: 204 for None, bytes as they are, and a struct as JSON."""
    if content is None:
        return Reply(204, [])
    if isinstance(content, bytes):
        return Reply(200, [RAW_TYPE], content)
    return content if isinstance(content, Reply) else json_reply(content)
