"""Reads the change feed for a live export, and combines its pages into one event for each key."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from everwrite.crdt.database_keys import client_key, database_number, database_of
from everwrite.errors import ConfigError, ServerError
from everwrite.feed.cursor import REMAINDERS_MAX, Shard, decode_cursor
from everwrite.feed.events import CONTROL, Change, unpack
from everwrite.feed.progress import in_snapshot
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.tools.transfer.checkpoint import OWN_KEYS
from everwrite.server.tools.transfer.connection import Connection
from everwrite.types.table import types_with

__all__ = ["MirrorFeed", "entry_of", "feed_key", "unfinished_keys"]

_REQUEST: Final = b"EW.CHANGES FORMAT MSGPACK STATE MIRROR-RANGES".split()
_RESTATED_MAX: Final = 1000
# A node logs at most 144 MiB in one transaction. This leaves room for the events' overhead.
_TRANSACTION_BYTES_MAX: Final = 256 << 20
_OWN_KEYS: Final = tuple(b"\0" + prefix for prefix in OWN_KEYS)


def feed_key(database: int, key: bytes) -> bytes:
    """A key as the events name it."""
    return bytes([database]) + key


def entry_of(key: bytes) -> Entry:
    """The inverse of `feed_key`, for a report."""
    return Entry(key[0], key[1:], None)


def unfinished_keys(cursor: str) -> list[bytes]:
    """The keys of which elements are still to come after a cursor."""
    stored = (each.key for shard in (decode_cursor(cursor) if cursor else ()) for each in shard.remainders)
    return [feed_key(database_number(database_of(key)), client_key(key)) for key in stored]


class MirrorFeed:
    """The feed of `source` after `cursor`; without one it begins with a snapshot.

    Attributes:
        events: By key, what has been read since `clear`.
        stale: The keys that have to be read whole. Their updates are dropped until then.
        caught_up: Whether the last page has reached the end of the log.
    """

    def __init__(self, source: Connection, cursor: str = "", stale: Iterable[bytes] = ()) -> None:
        self._source = source
        self._shards = decode_cursor(cursor) if cursor else []
        self.cursor = cursor
        self.stale = set(stale)
        self.events: dict[bytes, Change] = {}
        self._size = self._transaction_bytes = self._largest_bytes = 0
        self._restating = True
        self.caught_up = False

    @property
    def in_snapshot(self) -> bool:
        """Whether keys of a snapshot are still to come."""
        return not self._shards or in_snapshot(self._shards)

    @property
    def is_consistent(self) -> bool:
        """Whether the events lead to a state that the source has had, and so contain only whole transactions."""
        return self.caught_up and not self.stale

    @property
    def backlog_bytes(self) -> int:
        """The size of the pages that `events` came in, without those of their largest transaction."""
        return self._size - min(self._largest_bytes, _TRANSACTION_BYTES_MAX)

    def clear(self) -> None:
        """Forget the events, which have been applied."""
        self.events, self._size, self._transaction_bytes, self._largest_bytes = {}, 0, 0, 0

    def restate(self, keys: Iterable[bytes]) -> None:
        """Have later pages bring these keys whole."""
        for key in keys:
            self.stale.add(key)
            self.events.pop(key, None)

    def fetch(self, wait_ms: int = 0) -> bool:
        """Read a page, and return whether a snapshot begins with it. Raises ConfigError if the source is no node."""
        asked = []
        if self._shards and not any(shard.remainders for shard in self._shards):
            asked = [*islice(self.stale, min(_RESTATED_MAX, REMAINDERS_MAX // 2 // len(self._shards)))]
        options = b"CURSOR", self.cursor.encode(), b"BLOCK", b"%d" % wait_ms, b"RESTATE", msgspec.msgpack.encode(asked)
        try:
            cursor, packed, caught_up = self._source.call(*_REQUEST, *options)
        except ServerError as error:
            if "ERR unknown command" not in str(error):
                raise
            raise ConfigError(f"{self._source.endpoint}: --from must be a node of Everwrite") from None
        self.cursor, self.caught_up, self._shards = cursor.decode(), bool(caught_up), decode_cursor(cursor)
        # The cursor now carries those that the page had no room for.
        self.stale.difference_update(asked)
        events = unpack(packed)
        if begins := bool(events) and events[0].op == "snapshot_begin":
            self.clear()
            self.stale.clear()
        self._size += len(packed)
        self._transaction_bytes += len(packed)
        self._largest_bytes = max(self._largest_bytes, self._transaction_bytes)
        # A key that is copied again may have any size.
        self._restating = (self._restating or bool(asked)) and any(shard.remainders for shard in self._shards)
        if self._restating or not any(map(_is_within_transaction, self._shards)):
            self._transaction_bytes = 0
        for event in events:
            if event.op not in CONTROL and not event.key.startswith(_OWN_KEYS):
                self._add(event)
        return begins

    def _add(self, event: Change) -> None:
        if event.op != "update":
            self.events[event.key] = event
            self.stale.discard(event.key)
        elif event.key in self.stale or (earlier := self.events.setdefault(event.key, event)) is event:
            return
        elif earlier.type == event.type:
            _combine(earlier, event)
        else:
            self.restate([event.key])


def _is_within_transaction(shard: Shard) -> bool:
    """Whether the next page continues a log frame, or a collection that one has replaced."""
    return bool(shard.bookmark and shard.bookmark.skip) or bool(shard.remainders)


def _combine(event: Change, update: Change) -> None:
    elements, ttls = event.elements or {}, event.fields_expire_at_ms or {}
    for name, value in (update.elements or {}).items():
        # The paths of a document and the ranges of a string overlap, so the newest has to come last.
        elements.pop(name, None)
        ttls.pop(name, None)
        elements[name] = value
    ttls.update(update.fields_expire_at_ms or {})
    event.elements, event.fields_expire_at_ms, event.expires_at_ms = elements, ttls, update.expires_at_ms
    if event.type in types_with("summary"):
        event.value = update.value
