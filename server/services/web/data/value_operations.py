"""The routes of a whole key: its string value with preconditions and siblings, its type and its TTL."""

import re
from collections.abc import Generator
from typing import Annotated, Any, Final

import msgspec

from everwrite.bindings.contents import RESTORABLE_KINDS
from everwrite.errors import ReadTimeout, SiblingsError, WrongTypeError, translating
from everwrite.server.common.settings.consistency import Level
from everwrite.server.services.web.data.operations import Call, Command, Operations, Steps, json_reply
from everwrite.server.services.web.error_responses import ApiError, bad_request, not_found
from everwrite.server.services.web.specs import Parameter, duration, switch
from everwrite.server.services.web.transport.responses import etag_of
from everwrite.server.services.web.transport.text import Reply
from everwrite.util.json_bytes import shown_bytes

__all__ = ["CONTEXT_HEADER", "OPERATIONS", "TTL_SECONDS_MAX"]

OPERATIONS: Final = Operations()
TTL_SECONDS_MAX: Final = 100 * 365 * 86400
CONTEXT_HEADER: Final = b"x-everwrite-context"
# How often a GET starts over because the key changed between its commands.
READ_ATTEMPTS: Final = 3
# The replies of EW.TYPE for which GET does not answer WRONGTYPE.
_WITH_VALUE: Final = ("none", "register", "counter", "siblings")

_TTL: Final = duration("ttl", "The time to live. Without it, an existing one is removed.", "seconds", TTL_SECONDS_MAX)
_TYPE: Final = Parameter(
    "type",
    "Restore the key's hidden value of this type. The body is the `content` of a conflict, or empty.",
    {"type": "string", "enum": list(RESTORABLE_KINDS)},
)
_REPLACE: Final = switch("replace", "With `type`: the body replaces the key's content, instead of adding to it.")
_IF_MATCH: Final = Parameter("If-Match", "At SERIAL: only if the key has this entity tag, or with `*` if it exists.")
_IF_ABSENT: Final = Parameter("If-None-Match", "At SERIAL, `*`: only if the key does not exist.")
_CONTEXT: Final = Parameter("X-Everwrite-Context", "Replace only the siblings that this context has seen.")


class KeyType(msgspec.Struct):
    """The type of a key, as Redis's TYPE names it."""

    type: str


class Ttl(msgspec.Struct):
    """The remaining time to live; null if the key does not expire."""

    ttl_ms: int | None


class NewTtl(msgspec.Struct, forbid_unknown_fields=True):
    """A time to live, from now."""

    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=TTL_SECONDS_MAX * 1000)]


@OPERATIONS.add(
    "GET /v1/keys/{key}", "GET {}", response=bytes, other_statuses={300: "The key has siblings, listed as JSON."}
)
def get_value(call: Call) -> Steps:
    """Read a string value."""
    for _ in range(READ_ATTEMPTS):
        try:
            value = yield b"GET", call.key
        except WrongTypeError as error:
            if (reply := (yield from _without_value(call, error))) is not None:
                return reply
        else:
            if value is None:
                raise not_found("there is no such key")
            return value
    raise ReadTimeout("the key kept changing its type while it was read: try again", received=0, required=1)


def _without_value(call: Call, error: WrongTypeError) -> Generator[Command, Any, Reply | None]:
    """The answer for a key with siblings, or of another type. None: it has changed since GET raised `error`."""
    level = call.level
    call.level = Level.LOCAL_QUORUM if level is Level.SERIAL else level
    try:
        if not isinstance(error, SiblingsError):
            kind = (yield b"EW.TYPE", call.key).decode()
            if kind in _WITH_VALUE:
                return None
            message = f"the key holds a {kind}, which has no string value: use the route of that type"
            raise ApiError(409, "wrong_type", message, type=kind)
        found = yield b"EW.SIBLINGS", call.key
    except WrongTypeError:
        return None
    finally:
        call.level = level
    if found is None or len(found[b"values"]) < 2:
        return None
    values = [
        {name: each[name.encode()].decode() for name in ("origin", "region", "node") if each[name.encode()] is not None}
        | {
            "at_ms": each[b"at_ms"],
            "timestamp": each[b"timestamp"].decode(),
            "value": shown_bytes(each[b"value"], whole=True),
        }
        for each in found[b"values"]
    ]
    _, headers, body = json_reply({"context": found[b"context"].decode(), "values": values})
    return Reply(300, [*headers, (CONTEXT_HEADER, found[b"context"])], body)


@OPERATIONS.add(
    "PUT /v1/keys/{key}",
    "SET {} value",
    query=[_TTL, _TYPE, _REPLACE],
    headers=[_IF_MATCH, _IF_ABSENT, _CONTEXT],
    body=bytes,
)
def put_value(call: Call) -> Steps:
    """Write a string value, replacing whatever the key holds."""
    query, headers = call.query, call.headers
    if "type" in query:
        return (yield from _reinstate(call))
    expiry = (b"EX", b"%d" % query["ttl"]) if "ttl" in query else ()
    if call.level is Level.SERIAL:
        condition = yield from _condition(call)
        if (yield b"SET", call.key, call.body, *expiry, *condition) is None:
            raise _precondition_failed()
        return Reply(204, [(b"etag", etag_of(call.body))])
    _refuse_conditions(call)
    if CONTEXT_HEADER not in headers:
        yield b"SET", call.key, call.body, *expiry
    elif expiry:
        raise bad_request("ttl and X-Everwrite-Context exclude each other: the key keeps its TTL")
    else:
        yield b"EW.RESOLVE", call.key, headers[CONTEXT_HEADER], call.body
    return None


class _Shown(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes as `shown_bytes` has them."""

    text: str | None = None
    base64: bytes | None = None

    def value(self) -> bytes:
        if (self.text is None) == (self.base64 is None):
            raise msgspec.ValidationError("give the bytes as either text or base64")
        return (self.text or "").encode() if self.base64 is None else self.base64


def _content_of(kind: str, body: bytes) -> list[tuple[bytes, bytes]]:
    """What is to be written as a `kind`: a body like the `content` of a conflict. Raises `ApiError` for others."""
    if kind not in RESTORABLE_KINDS:
        raise bad_request(f"type must be one of {', '.join(RESTORABLE_KINDS)}, not {kind[:40]!r}")
    with translating(msgspec.DecodeError, bad_request, "the body must be the content that a conflict shows: "):
        found = msgspec.json.decode(body or b"[]", type=list[tuple[_Shown, _Shown]])
        return [(name.value(), value.value()) for name, value in found]


def _reinstate(call: Call) -> Steps:
    if call.level is Level.SERIAL or "ttl" in call.query or CONTEXT_HEADER in call.headers:
        raise bad_request("type cannot be combined with ttl, X-Everwrite-Context or the consistency SERIAL")
    _refuse_conditions(call)
    kind = call.query["type"]
    content = msgspec.msgpack.encode(_content_of(kind, call.body))
    options = (b"REPLACE",) if call.query.get("replace") else ()
    if not (yield b"EW.REINSTATE", call.key, kind.encode(), content, *options):
        raise ApiError(409, "nothing_left", f"the key has no {kind} any more, and the body has none")


@OPERATIONS.add("DELETE /v1/keys/{key}", "DEL {}", headers=[_IF_MATCH])
def delete_key(call: Call) -> Steps:
    """Delete a key of any type."""
    if call.level is not Level.SERIAL:
        _refuse_conditions(call)
    if b"if-none-match" in call.headers:
        raise bad_request("if-none-match does not apply to DELETE: use if-match")
    if call.headers.get(b"if-match", b"*") == b"*":
        deleted = yield b"DEL", call.key
    else:
        deleted = yield b"DELIFEQ", call.key, (yield from _matching_value(call))
    if not deleted and b"if-match" in call.headers:
        raise _precondition_failed()


def _refuse_conditions(call: Call) -> None:
    if b"if-match" in call.headers or b"if-none-match" in call.headers:
        name = "if-match" if b"if-match" in call.headers else "if-none-match"
        raise bad_request(f"{name} needs ?consistency=SERIAL: at other levels two writers could both succeed")


def _condition(call: Call) -> Generator[Command, Any, tuple[bytes, ...]]:
    """The options of SET for the preconditions of RFC 9110, section 13.1."""
    headers = call.headers
    if b"if-none-match" in headers:
        if b"if-match" in headers or headers[b"if-none-match"] != b"*":
            raise bad_request("if-none-match must be * here, and without if-match")
        return (b"NX",)
    if b"if-match" not in headers:
        return ()
    return (b"XX",) if headers[b"if-match"] == b"*" else (b"IFEQ", (yield from _matching_value(call)))


def _matching_value(call: Call) -> Generator[Command, Any, bytes]:
    """The key's value if it has the tag in If-Match. The write then compares the value itself."""
    tag = call.headers[b"if-match"]
    if not re.fullmatch(b'"[0-9a-f]{32}"', tag):
        raise bad_request("if-match must be * or one tag, as a GET answers it in its ETag")
    value: bytes | None = yield b"GET", call.key
    if value is None or etag_of(value) != tag:
        raise _precondition_failed()
    return value


@OPERATIONS.add("GET /v1/keys/{key}/type", "TYPE {}", response=KeyType)
def get_type(call: Call) -> Steps:
    """Get the type of a key."""
    kind = yield b"TYPE", call.key
    if kind == b"none":
        raise not_found("there is no such key")
    return KeyType(kind.decode())


@OPERATIONS.add("GET /v1/keys/{key}/ttl", "PTTL {}", response=Ttl)
def get_ttl(call: Call) -> Steps:
    """Get the time to live of a key."""
    ttl_ms = yield b"PTTL", call.key
    if ttl_ms == -2:
        raise not_found("there is no such key")
    return Ttl(None if ttl_ms < 0 else ttl_ms)


@OPERATIONS.add("PUT /v1/keys/{key}/ttl", "PEXPIRE {} 1", body=NewTtl)
def put_ttl(call: Call) -> Steps:
    """Set the time to live of a key."""
    if not (yield b"PEXPIRE", call.key, b"%d" % call.body.ttl_ms):
        raise not_found("there is no such key")


@OPERATIONS.add("DELETE /v1/keys/{key}/ttl", "PERSIST {}")
def delete_ttl(call: Call) -> Steps:
    """Remove the time to live of a key."""
    yield b"PERSIST", call.key


def _precondition_failed() -> ApiError:
    return ApiError(412, "precondition_failed", "the key holds something else; nothing was done")
