"""Estimates what a value will count for under `maxmemory`; `DataType.footprint` counts the stored one."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.commands.rdb import hyperloglog
from everwrite.server.commands.rdb.values import Document, Entry, Hash, List, Set, SortedSet, Stream, Value

__all__ = ["footprint"]

_KEY_BYTES: Final = 48
_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")
_JSON_TOKEN: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"(?:\s*:)?|[\[{]|[-+.\w]+')


def footprint(entry: Entry) -> int:
    """The bytes of a key in database 0 to 15, as MEMORY USAGE will report them."""
    return len(database_prefix(entry.database)) + len(entry.key) + _KEY_BYTES + _of_value(entry.value or b"")


def _of_value(value: Value) -> int:
    match value:
        case bytes():
            if (registers := hyperloglog.registers_of(value)) is None:
                return len(value)
            return sum(min(2 * (48 - packed.count(0)), 48) for _, packed in hyperloglog.elements_of(registers))
        case List(items):
            return _of_texts(items)
        case Set(members):
            return _of_texts(members) + 24 * len(members) * (len(members) > 512)
        case Hash(fields, expiries):
            table = 24 * len(fields) * (len(fields) > 512)
            return _of_texts(fields) + _of_texts(fields.values()) + 10 * len(expiries) + table
        case SortedSet(scores):
            numbers = sum(_of_integer(score) if score % 1 == 0 else 8 for score in scores.values())
            return _of_texts(scores) + numbers + 64 * len(scores) * (len(scores) > 128)
        case Stream(entries):
            return 256 + sum(8 + _of_texts(fields[1::2]) for _, fields in entries)
        case Document(text):
            return sum(16 + len(token[0]) for token in _JSON_TOKEN.finditer(text) if not token[0].endswith(b":"))


def _of_texts(texts: Iterable[bytes]) -> int:
    return sum(_of_integer(int(text)) if _INTEGER.fullmatch(text) else len(text) + 2 for text in texts)


def _of_integer(number: float) -> int:
    return 2 if -(1 << 15) <= number < 1 << 15 else 4 if -(1 << 31) <= number < 1 << 31 else 8
