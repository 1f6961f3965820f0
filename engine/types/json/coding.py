"""The arguments and replies of JSON commands. Values are coded with the standard library's `json`."""

import json
from collections.abc import Buffer, Callable
from typing import Annotated, Any, Final, Literal, NamedTuple

from everwrite.errors import JsonError
from everwrite.util.integers import array_index

_SET_OPTIONS: Final = {None: (), "absent": ("NX",), "present": ("XX",)}


class Encoded(NamedTuple):
    """A value that is JSON text already."""

    text: Buffer


def path_text(path: object) -> str:
    """Raise TypeError unless the path is a string."""
    if not isinstance(path, str):
        raise TypeError(f"a JSON path is a str, not {type(path).__name__}")
    return path


def json_path(path: str) -> bytes:
    """A path of either dialect as a JSONPath, for which the server replies with all matches. Raises `JsonError`."""
    if path_text(path) == ".":
        path = "$"
    elif path != "$" and not path.startswith(("$.", "$[")):
        path = ("$" if path.startswith((".", "[")) else "$.") + path
    try:
        return path.encode()
    except UnicodeEncodeError:
        raise JsonError("invalid JSON path: it is not valid Unicode") from None


def _json_text(value: object) -> bytes:
    if isinstance(value, Encoded):
        return bytes(value.text)
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except (ValueError, RecursionError) as error:
        raise JsonError(f"invalid JSON: {error}") from None


def set_options(condition: str | None) -> tuple[str, ...]:
    """The options of JSON.SET for a condition. Raises ValueError."""
    if condition not in _SET_OPTIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent' or 'present'")
    return _SET_OPTIONS[condition]


Path = Annotated[str, json_path]
Value = Annotated[object, _json_text]
Number = Annotated[float, _json_text]
Text = Annotated[str, _json_text]
Index = Annotated[int, array_index]
Condition = Annotated[Literal["absent", "present"] | None, set_options]


def matches(reply: bytes | None) -> list[Any]:
    """The values in a reply of JSON.GET."""
    return [] if reply is None else list(json.loads(reply))


def each_match[T](read: Callable[[Any], T], reply: list[Any]) -> list[T | None]:
    """A result for each match, or None where it has another type."""
    return [None if each is None else read(each) for each in reply]


def names(reply: list[bytes] | None) -> list[str]:
    """An array of names."""
    return [each.decode() for each in reply or ()]
