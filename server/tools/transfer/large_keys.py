"""Compares a large collection on two servers in pages, so that neither copy has to fit into memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import List, Set, Stream, Value

__all__ = ["paired_pages"]


def paired_pages(kind: bytes, source: KeyReader, target: KeyReader) -> Iterator[tuple[Value, Value]]:
    """Parts of the source's value, each with the same part of the target's. The values are equal if all pairs are."""
    if kind == b"list":
        yield from ((List(one), List(other)) for one, other in _zipped(source.list_pages(), target.list_pages()))
    elif kind == b"stream":
        for one, other in _zipped(source.entry_pages(), target.entry_pages()):
            yield Stream(one, (0, 0), (0, 0), 0, []), Stream(other, (0, 0), (0, 0), 0, [])
        yield source.read_stream_header(), target.read_stream_header()
    else:
        # The servers scan in different orders, so each side's members are looked up in the other.
        yield from _looked_up(kind, source, target)
        yield from ((one, other) for other, one in _looked_up(kind, target, source))


def _zipped(ones: Iterator[list[Any]], others: Iterator[list[Any]]) -> Iterator[tuple[list[Any], list[Any]]]:
    while any(pair := (next(ones, []), next(others, []))):
        yield pair


def _looked_up(kind: bytes, scanned: KeyReader, asked: KeyReader) -> Iterator[tuple[Value, Value]]:
    if kind == b"set":
        yield from ((Set(page), asked.some_members(page)) for page in scanned.member_pages())
    elif kind == b"zset":
        yield from ((page, asked.some_scores([*page.scores])) for page in scanned.score_pages())
    else:
        yield from ((page, asked.some_fields([*page.fields])) for page in scanned.field_pages())
