"""The client's view of a JSON document. Values are encoded and decoded with the standard library's `json`."""

import json
from collections.abc import Callable, Iterable
from typing import Any, Final, Literal, Unpack

from everwrite.client.commands import Arg, Command, Options
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View
from everwrite.errors import JsonError
from everwrite.util.integers import array_index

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


def _matches(reply: bytes | None) -> list[Any]:
    return [] if reply is None else list(json.loads(reply))


def _each[T](read: Callable[[Any], T]) -> Callable[[list[Any]], list[T | None]]:
    return lambda reply: [None if each is None else read(each) for each in reply]


def _names(reply: list[bytes] | None) -> list[str]:
    return [each.decode() for each in reply or ()]


class Document(View[Mode]):
    """A JSON document, with the paths, results and errors of `everwrite.Document`."""

    @key_operation
    def get(self, /, path: str = "$", default: Any = None, **options: Unpack[Options]) -> Command[Any]:
        """The value of the first match; `default` if there is none."""
        return self._at("JSON.GET", path, (), lambda reply: next(iter(_matches(reply)), default), options)

    @key_operation
    def find(self, /, path: str, **options: Unpack[Options]) -> Command[list[Any]]:
        """The values of all matches."""
        return self._at("JSON.GET", path, (), _matches, options)

    @key_operation
    def types(self, /, path: str = "$", **options: Unpack[Options]) -> Command[list[str]]:
        """The types of the matches: "object", "array", "string", "integer", "number", "boolean" or "null"."""
        return self._at("JSON.TYPE", path, (), lambda reply: _names(reply[0]), options)

    @key_operation
    def keys(self, /, path: str = "$", **options: Unpack[Options]) -> Command[list[list[str] | None]]:
        """The member names of objects, in the order in which they were added."""
        return self._at("JSON.OBJKEYS", path, (), _each(_names), options)

    @key_operation
    def length(self, /, path: str = "$", **options: Unpack[Options]) -> Command[list[int | None]]:
        """The lengths of arrays."""
        return self._at("JSON.ARRLEN", path, (), list, options)

    @key_operation
    def index(self, /, path: str, value: object, **options: Unpack[Options]) -> Command[list[int | None]]:
        """The first index of a value in arrays; -1 where there is none."""
        return self._at("JSON.ARRINDEX", path, [_text(value)], list, options)

    @key_operation
    def set(
        self,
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
        return self._at("JSON.SET", path, [_text(value), *SET_OPTIONS[condition]], bool, options)

    @key_operation
    def merge(self, /, path: str, patch: object, **options: Unpack[Options]) -> Command[bool]:
        """Apply a merge patch (RFC 7396), whose members with None are removed. Returns and raises as `set`."""
        return self._at("JSON.MERGE", path, [_text(patch)], bool, options)

    @key_operation
    def delete(self, /, path: str, **options: Unpack[Options]) -> Command[int]:
        """Remove the matches, and return their number. Removing `$` or its last child deletes the key."""
        return self._at("JSON.DEL", path, (), int, options)

    @key_operation
    def increment(self, /, path: str, amount: float = 1, **options: Unpack[Options]) -> Command[list[float | None]]:
        """Add to numbers, and return the results. Concurrent increments add up. Raises `OverflowError`."""
        return self._at("JSON.NUMINCRBY", path, [_text(amount)], list, options)

    @key_operation
    def multiply(self, /, path: str, factor: float, **options: Unpack[Options]) -> Command[list[float | None]]:
        """Multiply numbers, and return the results. Raises `OverflowError`."""
        return self._at("JSON.NUMMULTBY", path, [_text(factor)], list, options)

    @key_operation
    def toggle(self, /, path: str, **options: Unpack[Options]) -> Command[list[bool | None]]:
        """Negate booleans, and return the results."""
        return self._at("JSON.TOGGLE", path, (), _each(bool), options)

    @key_operation
    def append_text(self, /, path: str, text: str, **options: Unpack[Options]) -> Command[list[int | None]]:
        """Append to strings, and return their lengths in UTF-8 bytes."""
        return self._at("JSON.STRAPPEND", path, [_text(text)], list, options)

    @key_operation
    def append(self, path: str, /, *values: object, **options: Unpack[Options]) -> Command[list[int | None]]:
        """Append values to arrays, and return their lengths. Raises as `set`."""
        return self._at("JSON.ARRAPPEND" if values else "JSON.ARRLEN", path, map(_text, values), list, options)

    @key_operation
    def insert(
        self, path: str, index: int, /, *values: object, **options: Unpack[Options]
    ) -> Command[list[int | None]]:
        """Insert values into arrays before `index`, and return their lengths. Raises `JsonError` out of bounds."""
        if not values:
            return self._at("JSON.ARRLEN", path, (), list, options)
        return self._at("JSON.ARRINSERT", path, [array_index(index), *map(_text, values)], list, options)

    @key_operation
    def pop(self, /, path: str, index: int = -1, **options: Unpack[Options]) -> Command[list[Any]]:
        """Remove the item nearest to `index` from arrays, and return the items. Other matches add nothing."""
        return self._at(
            "JSON.ARRPOP", path, [array_index(index)], lambda reply: [*map(json.loads, filter(None, reply))], options
        )

    @key_operation
    def trim(self, /, path: str, start: int, stop: int, **options: Unpack[Options]) -> Command[list[int | None]]:
        """Keep the items of arrays from `start` to `stop`, both included, and return their lengths."""
        return self._at("JSON.ARRTRIM", path, [array_index(start), array_index(stop)], list, options)

    def _at[T](
        self, name: str, path: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options
    ) -> Command[T]:
        return self._on(name, (json_path(path), *args), read, options)
