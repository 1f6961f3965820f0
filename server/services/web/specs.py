"""What a route accepts and returns. The same description parses its requests and generates /openapi.json."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec

from everwrite.crdt.database_keys import DATABASES, database_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.services.web.error_responses import ApiError, bad_request
from everwrite.util.choices import parse_choice, parse_switch
from everwrite.util.quantities import parse_duration

__all__ = [
    "CONSISTENCY",
    "DATABASE",
    "KEY_BYTES_MAX",
    "LIMIT",
    "LIMIT_DEFAULT",
    "UNPARSED",
    "Base64",
    "Binary",
    "Parameter",
    "Spec",
    "binary",
    "choice",
    "decode_json",
    "duration",
    "moment",
    "parse_key",
    "parse_query",
    "parse_segment",
    "raw",
    "switch",
]  # fmt: skip

KEY_BYTES_MAX: Final = 64 << 10
LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 10_000
# The kinds of `Spec.body` that a data route gets as bytes.
UNPARSED: Final = (bytes, object)

_BAD_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")


@dataclass(frozen=True, slots=True)
class Parameter:
    """A query parameter or a header. `parse` gets its bytes as Latin-1, and raises ValueError("must be ...")."""

    name: str
    description: str
    schema: Mapping[str, object] = field(default_factory=lambda: {"type": "string"})
    parse: Callable[[str], Any] = str
    required: bool = False


@dataclass(frozen=True, slots=True)
class Spec:
    """The description of one method of a route.

    `body` and `response` are msgspec types, `bytes` for raw bytes, or None for no body; `object` is any JSON.
    """

    query: Sequence[Parameter] = ()
    headers: Sequence[Parameter] = ()
    body: Any = None
    response: Any = object
    media_type: str = "application/json"
    other_statuses: Mapping[int, str] = field(default_factory=dict)  # that are not errors, with their meaning


class Base64(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes that are not valid UTF-8."""

    base64: bytes


# Bytes in JSON.
Binary = str | Base64


def binary(data: bytes) -> Binary:
    """Bytes as a JSON string if they are UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64(data)


def raw(value: Binary) -> bytes:
    """The inverse of `binary`."""
    return value.encode() if isinstance(value, str) else value.base64


def decode_json[T](body: bytes, kind: type[T], example: str = "") -> T:
    """A request body as `kind`; an empty one counts as `{}`. Raises `ApiError`."""
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        wanted = f"the body must be like {example}" if example else "invalid JSON body"
        raise bad_request(f"{wanted}: {error}") from None


def parse_query(query: bytes, known: Sequence[Parameter]) -> dict[str, Any]:
    """The parsed query parameters. Raises `ApiError`, also for an unknown one: a misspelt `ttl` would keep data."""
    found: dict[str, Any] = {}
    for name, text in parse_qsl(query.decode("latin-1"), keep_blank_values=True, encoding="latin-1"):
        parameter = next((each for each in known if each.name == name), None)
        if parameter is None:
            names = ", ".join(each.name for each in known) or "none"
            raise bad_request(f"unknown query parameter {name[:40]!r}; known here: {names}")
        if name in found:
            raise bad_request(f"the query parameter {name!r} is given twice")
        try:
            found[name] = parameter.parse(text)
        except ValueError as error:
            raise bad_request(f"{name} {error}") from None
    if missing := next((each.name for each in known if each.required and each.name not in found), None):
        raise bad_request(f"the query parameter {missing!r} is missing")
    return found


def parse_segment(segment: bytes) -> bytes:
    """A percent-encoded key, field or member in a path. Raises `ApiError`."""
    if b"%" in segment:
        if _BAD_PERCENT.search(segment):
            raise bad_request("a % in a key must be followed by two hexadecimal digits; write a % itself as %25")
        segment = unquote_to_bytes(segment)
    if len(segment) > KEY_BYTES_MAX:
        raise ApiError(414, "key_too_long", f"a key has at most {KEY_BYTES_MAX} bytes, this one has {len(segment)}")
    return segment


def parse_key(segment: bytes) -> bytes:
    """As `parse_segment`, for a key of database 0."""
    key = parse_segment(segment)
    if key[:1] == b"\0" and database_of(key):
        raise bad_request("the key begins with a prefix that is reserved for the Redis databases 1 to 15")
    return key


def duration(name: str, description: str, unit: str, most: int) -> Parameter:
    """A duration that is parsed to a whole number of `unit`, from 1 to `most`."""

    def parse(text: str) -> int:
        with suppress(ValueError):
            if 1 <= (count := parse_duration(text, unit)) <= most:
                return count
        raise ValueError(
            f"must be a whole number of {unit} from 1 to {most}, or a duration such as 5m, not {text[:40]!r}"
        )

    count, with_unit = (
        {"type": "integer", "minimum": 1, "maximum": most},
        {"type": "string", "pattern": "^[0-9]+[smhd]$"},
    )
    return Parameter(name, f"{description} In {unit}, or with a unit: `5m`.", {"anyOf": [count, with_unit]}, parse)


def moment(name: str, description: str, *, required: bool = False) -> Parameter:
    """A point in time, as a whole number. One of over 15 digits stands for the far future."""

    def parse(text: str) -> int:
        if not text.isascii() or not text.isdigit():
            raise ValueError(f"must be a whole number, not {text[:40]!r}")
        return int(text) if len(text) <= 15 else 10**15 - 1

    return Parameter(name, description, {"type": "integer", "minimum": 0}, parse, required)


def choice(name: str, description: str, words: Sequence[str]) -> Parameter:
    """One of some words."""
    return Parameter(name, description, {"type": "string", "enum": list(words)}, lambda text: parse_choice(text, words))


DATABASE: Final = choice("database", "The Redis database. Default: 0.", [*map(str, range(DATABASES))])


def switch(name: str, description: str) -> Parameter:
    """`true` or `false`."""
    return Parameter(name, description, {"type": "boolean"}, parse_switch)


def _limit(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10 and 1 <= int(text) <= LIMIT_MAX):
        raise ValueError(f"must be a whole number from 1 to {LIMIT_MAX}, not {text[:40]!r}")
    return int(text)


def _level(text: str) -> Level:
    try:
        return Level.parse(text)
    except ValueError as error:
        raise bad_request(str(error)) from None


LIMIT: Final = Parameter(
    "limit",
    "The most items to return.",
    {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT},
    _limit,
)
CONSISTENCY: Final = Parameter(
    "consistency",
    "The consistency level. Default: that of the key's bucket, or of the node.",
    {"type": "string", "enum": [level.name for level in Level]},
    _level,
)
