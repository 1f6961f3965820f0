"""A Python twin of a stream's consumer groups, as records among its elements (docs/internals/formats/stream.md).

A group has one cursor per writer instead of one last delivered ID. A writer's entries arrive in order at every
replica, so an entry that arrives late is still ahead of its writer's cursor.

A `Stream` or `Group` serves one command, during which the caller keeps other writers out of the store. The server uses
types/streams/consumer_groups.pyx, which the tests compare with this.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Final, NamedTuple

import msgpack

from everwrite.replica.store import Store
from everwrite.types.streams import stream_access
from everwrite.types.streams.stream_access import MAX_ID, MIN_ID
from tests.support import native
from tests.support.native import StreamSummary

__all__ = ["ID_BYTES", "Consumer", "Entry", "Group", "Pending", "Stream"]

ID_BYTES: Final = 16
# The first byte of an element's name.
_ENTRY, _GROUP, _CONSUMER, _PENDING, _ACKNOWLEDGED = (bytes([tag]) for tag in range(1, 6))
_TWO_NUMBERS: Final = struct.Struct("<qq")
_PAGE_MAX: Final = 512
_EXACT_LAG_MAX: Final = 1000
_NO_SUMMARY: Final = StreamSummary(0, 0, MIN_ID, MIN_ID, [])

Entry = tuple[bytes, list[bytes]]
"""A reference (see `stream_access`), and the alternating fields and values."""


class Consumer(NamedTuple):
    """When a consumer last asked for entries and last got some, in Unix ms; -1: never."""

    seen_ms: int
    active_ms: int


class Pending(NamedTuple):
    """An entry that was delivered and is not acknowledged."""

    reference: bytes
    consumer: bytes
    delivered_ms: int
    deliveries: int


class Stream:
    """The stream at `key`, which need not exist. Raises `WrongTypeError` for a key of another type."""

    def __init__(self, store: Store, key: bytes) -> None:
        self.store = store
        self.key = key
        summary = native.stream_summary(store, key)
        self.exists = summary is not None
        self.summary = summary or _NO_SUMMARY

    def entries(
        self, low: bytes = MIN_ID, high: bytes = MAX_ID, count: int | None = None, *, reverse: bool = False
    ) -> list[Entry]:
        """Up to `count` entries with IDs from `low` to `high`."""
        return stream_access.entries(self.store, self.key, low, high, count, reverse=reverse)

    def items(self, reference: bytes) -> list[bytes] | None:
        """The fields and values of an entry; None if it was deleted."""
        return dict(self.entries(reference[:ID_BYTES], reference[:ID_BYTES])).get(reference)

    @cached_property
    def first_id(self) -> bytes:
        """The lowest ID; 0-0 if the stream is empty."""
        return next((reference[:ID_BYTES] for reference, _ in self.entries(count=1)), MIN_ID)

    def delete(self, ids: Iterable[bytes]) -> int:
        """Delete the entries with these IDs, and return how many there were."""
        found = {reference for each in ids for reference, _ in self.entries(each, each)}
        if found:
            highest = max(max(found)[:ID_BYTES], self.summary.max_deleted)
            native.stream_write(self.store, self.key, {_ENTRY + each: None for each in found}, max_deleted=highest)
        return len(found)

    def group(self, name: bytes) -> Group | None:
        """The group of this name, if there is one."""
        values = native.stream_record(self.store, self.key, _GROUP + name)
        return Group(self, name, values) if values else None

    def groups(self) -> list[Group]:
        """All groups, by name."""
        return [Group(self, name, values) for name, values, _ in self.records(_GROUP)]

    def records(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, list[bytes], bool]]:
        """`native.stream_records`, in growing pages."""
        size = 2
        while True:
            page = native.stream_records(self.store, self.key, prefix, start, size)
            yield from page
            if len(page) < size:
                return
            start, size = page[-1][0] + b"\0", min(4 * size, _PAGE_MAX)

    def deleted_from(self, entry_id: bytes) -> bool:
        """Whether an entry at or above this ID may have been deleted, other than by trimming."""
        return self.summary.length > 0 and self.summary.max_deleted != MIN_ID and self.summary.max_deleted >= entry_id

    def ordinal(self, entry_id: bytes) -> int | None:
        """How many entries were ever added up to this ID, where the counters tell that."""
        length, added, last, max_deleted, _ = self.summary
        if not added or (not length and entry_id <= last):
            return added
        if MIN_ID < entry_id < max_deleted or entry_id > last:
            return None
        if entry_id == last:
            return added
        if (max_deleted == MIN_ID or max_deleted < self.first_id) and entry_id <= self.first_id:
            return added - length + (entry_id == self.first_id)
        return None


class Group:
    """A consumer group, from the values of its record (none for a new group). Changes take effect at `save`.

    Attributes:
        last_id: The highest ID that was delivered or skipped.
        entries_read: How many entries that makes; None if unknown.
    """

    def __init__(self, stream: Stream, name: bytes, values: Iterable[bytes] = ()) -> None:
        self.stream = stream
        self.name = name
        self.last_id = MIN_ID
        self.entries_read: int | None = None
        self._floor = MIN_ID
        self._cursors: dict[int, bytes] = {}
        self._scope = len(name).to_bytes(4, "big") + name
        self._changes: dict[bytes, bytes | None] = {}
        self._moved = False
        states = [msgpack.unpackb(value, strict_map_key=False) for value in values]
        self._epoch: int = max((state[0] for state in states), default=0)
        for epoch, floor, last_id, entries_read, cursors in states:
            if epoch == self._epoch:
                self._floor = max(self._floor, floor)
                self.last_id = max(self.last_id, last_id)
                if entries_read is not None:
                    self.entries_read = max(self.entries_read or 0, entries_read)
                for writer, cursor in cursors.items():
                    self._cursors[writer] = max(self._cursors.get(writer, MIN_ID), cursor)

    @property
    def changed(self) -> bool:
        """Whether `save` has anything to write."""
        return self._moved or bool(self._changes)

    def save(self) -> None:
        """Write all changes as one update of the stream."""
        if not self.changed:
            return
        if self._moved:
            writers = {writer.id for writer in self.stream.summary.writers}
            cursors = {writer: cursor for writer, cursor in self._cursors.items() if writer in writers}
            state = self._epoch, self._floor, self.last_id, self.entries_read, cursors
            self._changes[_GROUP + self.name] = msgpack.packb(state)
        self._collect_acknowledgements()
        native.stream_write(self.stream.store, self.stream.key, self._changes)
        self._changes, self._moved = {}, False
        del self._has_acknowledgements

    def destroy(self) -> None:
        """Remove the group with its consumers and pending entries, at once."""
        names = [_GROUP + self.name]
        for prefix in (tag + self._scope for tag in (_CONSUMER, _PENDING, _ACKNOWLEDGED)):
            names += [prefix + rest for rest, _, _ in self.stream.records(prefix)]
        native.stream_write(self.stream.store, self.stream.key, dict.fromkeys(names))

    def _write(self, tag: bytes, rest: bytes, value: bytes) -> None:
        self._changes[tag + self._scope + rest] = value
        # A record that survives a concurrent `destroy` needs its group.
        self._moved = True

    # -- position ---------------------------------------------------------------------------------

    def start_at(self, entry_id: bytes, entries_read: int | None) -> None:
        """Set the position of a new group."""
        self._floor, self._cursors, self.last_id, self.entries_read = MIN_ID, {}, MIN_ID, entries_read
        self.skip_to(entry_id)

    def move_to(self, entry_id: bytes, entries_read: int | None) -> None:
        """Set the position, overriding reads that are concurrent with this."""
        self._epoch += 1
        self.start_at(entry_id, entries_read)

    def skip_to(self, entry_id: bytes) -> None:
        """Pass over the entries up to an ID that are here, and over future ones if the ID lies in the future."""
        if entry_id > self.stream.summary.last:
            self._floor = max(self._floor, entry_id)
        self.last_id = max(self.last_id, entry_id)
        self._advance(entry_id)

    def _advance(self, entry_id: bytes) -> None:
        for writer in self.stream.summary.writers:
            self._cursors[writer.id] = max(self._cursors.get(writer.id, MIN_ID), min(entry_id, writer.last))
        self._moved = True

    def _undelivered(self, count: int | None) -> list[Entry] | None:
        """The next entries for the group; None if every cursor is at its writer's last entry."""
        after: dict[int, bytes] = {}
        low, high = MAX_ID, MIN_ID
        for writer in self.stream.summary.writers:
            cursor = max(self._cursors.get(writer.id, MIN_ID), self._floor)
            if cursor < writer.last:
                after[writer.id] = cursor
                start = writer.gap_end if writer.gap_start <= cursor < writer.gap_end else cursor
                low, high = min(low, max(start, writer.first)), max(high, writer.last)
        if not after:
            return None
        return stream_access.entries(self.stream.store, self.stream.key, low, high, count, after=after)

    def read(self, count: int | None) -> list[Entry]:
        """Advance over up to `count` entries that the group has not delivered, and return them in ID order."""
        found = self._undelivered(count)
        if found is None:
            return []
        exhausted = count is None or len(found) < count
        self._advance(MAX_ID if exhausted else found[-1][0][:ID_BYTES])
        for reference, _ in found:
            self._count_read(reference[:ID_BYTES])
        summary = self.stream.summary
        if len(summary.writers) > 1 and found and all(self._cursors[w.id] >= w.last for w in summary.writers):
            # Counts of concurrent reads do not add up; a group that has caught up has read everything.
            self.entries_read = summary.added
        return found

    def _count_read(self, entry_id: bytes) -> None:
        late = entry_id <= self.last_id
        consecutive = self.last_id >= self.stream.first_id and not self.stream.deleted_from(self.last_id)
        if self.entries_read is not None and (late or consecutive):
            self.entries_read += 1
        elif not late and self.stream.summary.added:
            self.entries_read = self.stream.ordinal(entry_id)
        self.last_id = max(self.last_id, entry_id)

    def lag(self) -> int | None:
        """How many entries the group has yet to deliver; None if deletions make that unknown."""
        stream, summary = self.stream, self.stream.summary
        counted = 0
        if len(summary.writers) > 1:
            # The counters know nothing of late entries.
            counted = len(self._undelivered(_EXACT_LAG_MAX) or ())
            if counted < _EXACT_LAG_MAX:
                return counted
        if not summary.added or not summary.length:
            return 0
        if max(self.last_id, summary.max_deleted) < stream.first_id:
            return summary.length
        known = self.entries_read is not None and not stream.deleted_from(self.last_id)
        read = self.entries_read if known else stream.ordinal(self.last_id)
        if read is None:
            return None
        return max(summary.added - read, counted) if counted else summary.added - read

    # -- consumers --------------------------------------------------------------------------------

    def consumer(self, name: bytes) -> Consumer | None:
        """The consumer of this name, if there is one."""
        values = native.stream_record(self.stream.store, self.stream.key, _CONSUMER + self._scope + name)
        return _merged_consumer(values) if values else None

    def consumers(self) -> dict[bytes, Consumer]:
        """All consumers, by name."""
        return {name: _merged_consumer(values) for name, values, _ in self.stream.records(_CONSUMER + self._scope)}

    def set_consumer(self, name: bytes, consumer: Consumer) -> None:
        """Create or update a consumer."""
        self._write(_CONSUMER, name, _TWO_NUMBERS.pack(*consumer))

    def delete_consumer(self, name: bytes) -> int:
        """Remove a consumer and its pending entries, and return how many those were."""
        owned = [each.reference for each in self.pending() if each.consumer == name]
        for reference in owned:
            self.drop_pending(reference)
        if self.consumer(name) is not None:
            self._changes[_CONSUMER + self._scope + name] = None
        return len(owned)

    # -- pending entries --------------------------------------------------------------------------

    def pending(self, low: bytes = MIN_ID, high: bytes = MAX_ID) -> Iterator[Pending]:
        """The pending entries with IDs from `low` to `high`, as of the last `save`."""
        for reference, values, _ in self.stream.records(_PENDING + self._scope, low):
            if reference[:ID_BYTES] > high:
                return
            if self._has_acknowledgements and self._is_acknowledged(reference):
                continue
            # Of concurrent deliveries and claims, the newest names the owner.
            deliveries = max(_TWO_NUMBERS.unpack_from(value)[1] for value in values)
            newest = values[-1]
            yield Pending(reference, newest[_TWO_NUMBERS.size :], _TWO_NUMBERS.unpack_from(newest)[0], deliveries)

    def set_pending(self, pending: Pending) -> None:
        """Record a delivery or a claim."""
        value = _TWO_NUMBERS.pack(pending.delivered_ms, pending.deliveries) + pending.consumer
        self._write(_PENDING, pending.reference, value)
        if self._has_acknowledgements:
            self._changes[_ACKNOWLEDGED + self._scope + pending.reference] = None

    def drop_pending(self, reference: bytes) -> None:
        """Forget a pending entry without acknowledging it."""
        self._changes[_PENDING + self._scope + reference] = None

    def acknowledge(self, ids: Iterable[bytes]) -> int:
        """Acknowledge the pending entries with these IDs, and return how many there were."""
        found = {pending.reference for each in ids for pending in self.pending(each, each)}
        for reference in found:
            self.drop_pending(reference)
        if native.stream_region_tag(self.stream.store):
            # Another region may deliver or claim the entry before it hears of this; the tombstone overrides that.
            self._changes.update({_ACKNOWLEDGED + self._scope + reference: b"" for reference in found})
        return len(found)

    @cached_property
    def _has_acknowledgements(self) -> bool:
        return bool(native.stream_records(self.stream.store, self.stream.key, _ACKNOWLEDGED + self._scope, b"", 1))

    def _is_acknowledged(self, reference: bytes) -> bool:
        return bool(native.stream_record(self.stream.store, self.stream.key, _ACKNOWLEDGED + self._scope + reference))

    def _collect_acknowledgements(self) -> None:
        """Remove tombstones that every member has seen, with the pending records that they override."""
        if not self._has_acknowledgements:
            return
        # More than this change can add, so that a backlog shrinks.
        budget = _PAGE_MAX + len(self._changes)
        for number, (reference, _, stable) in enumerate(self.stream.records(_ACKNOWLEDGED + self._scope)):
            if not stable or number == budget:
                return
            self._changes.setdefault(_ACKNOWLEDGED + self._scope + reference, None)
            self._changes.setdefault(_PENDING + self._scope + reference, None)


def _merged_consumer(values: Iterable[bytes]) -> Consumer:
    seen, active = zip(*map(_TWO_NUMBERS.unpack, values), strict=True)
    return Consumer(max(seen), max(active))
