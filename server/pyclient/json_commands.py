"""The commands on JSON documents. Values are encoded and decoded with the standard library's `json`."""

from __future__ import annotations

import json
import operator
from collections.abc import Callable, Iterable
from typing import Any, Final, Literal, Unpack

from everwrite.client.commands import Arg, Command, Options, bytes_only, make_command
from everwrite.errors import JsonError

SET_OPTIONS: Final[dict[str | None, tuple[bytes, ...]]] = {None: (), "absent": (b"NX",), "present": (b"XX",)}


def json_path(path: str) -> bytes:
    """A path of either dialect as a JSONPath, for which the server replies with all matches. Raises `JsonError`."""
    if not isinstance(path, str):
        raise TypeError(f"a JSON path is a str, not {type(path).__name__}")
    if path == ".":
        path = "$"
    elif path != "$" and not path.startswith(("$.", "$[")):
        path = ("$" if path.startswith((".", "[")) else "$.") + path
    try:
        return path.encode()
    except UnicodeEncodeError:
        raise JsonError("invalid JSON path: it is not valid Unicode") from None


def _text(value: object) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except (ValueError, RecursionError) as error:
        raise JsonError(f"invalid JSON: {error}") from None


def _at[T](
    key: bytes, name: str, path: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options
) -> Command[T]:
    bytes_only(key)
    return make_command((name, key, json_path(path), *args), read, options)


def _index(index: int) -> int:
    """No array is longer than these bounds."""
    return max(-(1 << 62), min(operator.index(index), 1 << 62))


def _matches(reply: bytes | None) -> list[Any]:
    return [] if reply is None else list(json.loads(reply))


def _each[T](read: Callable[[Any], T]) -> Callable[[list[Any]], list[T | None]]:
    return lambda reply: [None if each is None else read(each) for each in reply]


def _names(reply: list[bytes] | None) -> list[str]:
    return [each.decode() for each in reply or ()]


def get(key: bytes, /, path: str = "$", default: Any = None, **options: Unpack[Options]) -> Command[Any]:
    """The value of the first match; `default` if there is none."""
    return _at(key, "JSON.GET", path, (), lambda reply: next(iter(_matches(reply)), default), options)


def find(key: bytes, /, path: str, **options: Unpack[Options]) -> Command[list[Any]]:
    """The values of all matches."""
    return _at(key, "JSON.GET", path, (), _matches, options)


def types(key: bytes, /, path: str = "$", **options: Unpack[Options]) -> Command[list[str]]:
    """The types of the matches: "object", "array", "string", "integer", "number", "boolean" or "null"."""
    return _at(key, "JSON.TYPE", path, (), lambda reply: _names(reply[0]), options)


def keys(key: bytes, /, path: str = "$", **options: Unpack[Options]) -> Command[list[list[str] | None]]:
    """The member names of objects, in the order in which they were added."""
    return _at(key, "JSON.OBJKEYS", path, (), _each(_names), options)


def length(key: bytes, /, path: str = "$", **options: Unpack[Options]) -> Command[list[int | None]]:
    """The lengths of arrays."""
    return _at(key, "JSON.ARRLEN", path, (), list, options)


def index(key: bytes, /, path: str, value: object, **options: Unpack[Options]) -> Command[list[int | None]]:
    """The first index of a value in arrays; -1 where there is none."""
    return _at(key, "JSON.ARRINDEX", path, [_text(value)], list, options)


def put(
    key: bytes,
    /,
    path: str,
    value: object,
    *,
    condition: Literal["absent", "present"] | None = None,
    **options: Unpack[Options],
) -> Command[bool]:
    """Replace the matches, or create the document or a member of an existing object. Returns whether it wrote.

    `condition`: only if the path is "absent" or "present". Raises `TypeError` for a value that JSON does not have,
    and `JsonError` for NaN, an infinity, or a path that cannot be created.
    """
    if condition not in SET_OPTIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent' or 'present'")
    return _at(key, "JSON.SET", path, [_text(value), *SET_OPTIONS[condition]], bool, options)


def merge(key: bytes, /, path: str, patch: object, **options: Unpack[Options]) -> Command[bool]:
    """Apply a merge patch (RFC 7396), whose members with None are removed. Returns and raises as `set`."""
    return _at(key, "JSON.MERGE", path, [_text(patch)], bool, options)


def delete(key: bytes, /, path: str, **options: Unpack[Options]) -> Command[int]:
    """Remove the matches, and return their number. Removing `$` or its last child deletes the key."""
    return _at(key, "JSON.DEL", path, (), int, options)


def increment(key: bytes, /, path: str, amount: float = 1, **options: Unpack[Options]) -> Command[list[float | None]]:
    """Add to numbers, and return the results. Concurrent increments add up. Raises `OverflowError`."""
    return _at(key, "JSON.NUMINCRBY", path, [_text(amount)], list, options)


def multiply(key: bytes, /, path: str, factor: float, **options: Unpack[Options]) -> Command[list[float | None]]:
    """Multiply numbers, and return the results. Raises `OverflowError`."""
    return _at(key, "JSON.NUMMULTBY", path, [_text(factor)], list, options)


def toggle(key: bytes, /, path: str, **options: Unpack[Options]) -> Command[list[bool | None]]:
    """Negate booleans, and return the results."""
    return _at(key, "JSON.TOGGLE", path, (), _each(bool), options)


def append_text(key: bytes, /, path: str, text: str, **options: Unpack[Options]) -> Command[list[int | None]]:
    """Append to strings, and return their lengths in UTF-8 bytes."""
    return _at(key, "JSON.STRAPPEND", path, [_text(text)], list, options)


def append(key: bytes, path: str, /, *values: object, **options: Unpack[Options]) -> Command[list[int | None]]:
    """Append values to arrays, and return their lengths. Raises as `set`."""
    return _at(key, "JSON.ARRAPPEND" if values else "JSON.ARRLEN", path, map(_text, values), list, options)


def insert(
    key: bytes, path: str, index: int, /, *values: object, **options: Unpack[Options]
) -> Command[list[int | None]]:
    """Insert values into arrays before `index`, and return their lengths. Raises `JsonError` out of bounds."""
    if not values:
        return length(key, path, **options)
    return _at(key, "JSON.ARRINSERT", path, [_index(index), *map(_text, values)], list, options)


def pop(key: bytes, /, path: str, index: int = -1, **options: Unpack[Options]) -> Command[list[Any]]:
    """Remove the item nearest to `index` from arrays, and return the items. Other matches add nothing."""
    return _at(
        key, "JSON.ARRPOP", path, [_index(index)], lambda reply: [*map(json.loads, filter(None, reply))], options
    )


def trim(key: bytes, /, path: str, start: int, stop: int, **options: Unpack[Options]) -> Command[list[int | None]]:
    """Keep the items of arrays from `start` to `stop`, both included, and return their lengths."""
    return _at(key, "JSON.ARRTRIM", path, [_index(start), _index(stop)], list, options)
