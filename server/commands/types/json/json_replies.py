"""The forms in which the JSON commands reply with a value."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import Simple
from everwrite.types.json.json_text import dump_json
from everwrite.util.resources import default_bytes

__all__ = ["Layout", "as_number", "as_resp", "expanded", "stored_bytes"]

_LAID_OUT_BYTES_MAX: Final = default_bytes(256 << 20, 8)
# Roughly what an element takes beside its text: its dot, its path and its share of the tables.
_ELEMENT_BYTES: Final = 80


class Layout(NamedTuple):
    """The INDENT, NEWLINE and SPACE of JSON.GET."""

    indent: bytes = b""
    newline: bytes = b""
    space: bytes = b""

    def scalars_or_texts(self, matches: list[list[Any]]) -> list[list[object]]:
        """The matches of each path in FORMAT EXPAND1, where strings and containers are JSON text."""
        room = _LAID_OUT_BYTES_MAX

        def convert(value: Any) -> object:
            nonlocal room
            if not isinstance(value, str | dict | list):
                return expanded(value)
            text = self.text(value, room)
            room -= len(text)
            return text

        return [[*map(convert, values)] for values in matches]

    def text(self, value: Any, bytes_max: int = _LAID_OUT_BYTES_MAX) -> bytes:
        """A value as JSON text. Raises `CommandError` if the layout makes it too large."""
        if not any(self):
            return dump_json(value)
        text = bytearray()
        for piece in self._pieces(value, self.newline):
            text += piece
            if len(text) > bytes_max:
                raise CommandError("ERR the reply is too large: ask for less at a time")
        return bytes(text)

    def _pieces(self, value: Any, margin: bytes) -> Iterator[bytes]:
        if not (value and isinstance(value, dict | list)):
            yield dump_json(value)
            return
        is_object = isinstance(value, dict)
        inner, separator = margin + self.indent, b"{" if is_object else b"["
        for each in value:
            yield separator + inner + (dump_json(each) + b":" + self.space if is_object else b"")
            yield from self._pieces(value[each] if is_object else each, inner)
            separator = b","
        yield margin + (b"}" if is_object else b"]")


def as_number(number: float | None) -> float | None:
    """A number as RESP can hold it: its integers are signed."""
    return float(number) if number is not None and number >= 1 << 63 else number


def expanded(value: Any) -> object:
    """A value in RESP3's own types, for FORMAT EXPAND."""
    if isinstance(value, dict):
        return {key: expanded(member) for key, member in value.items()}
    if isinstance(value, list):
        return [*map(expanded, value)]
    return as_number(value) if type(value) is int else value


def as_resp(value: Any) -> object:
    """A value as JSON.RESP has it: a container is an array that begins with its bracket."""
    if isinstance(value, dict):
        return [Simple("{"), *(part for key, member in value.items() for part in (key, as_resp(member)))]
    if isinstance(value, list):
        return [Simple("["), *map(as_resp, value)]
    if isinstance(value, bool):
        return Simple("true" if value else "false")
    return as_number(value) if isinstance(value, int) else value


def stored_bytes(value: Any) -> int:
    """An estimate of what a value takes in the store, before compression."""
    count, values = 0, [value]
    while values:
        each = values.pop()
        count += 1
        values += each.values() if isinstance(each, dict) else each if isinstance(each, list) else ()
    return len(dump_json(value)) + _ELEMENT_BYTES * count
