"""What only some stores have of what was written, beside others, and how it is written there as new.

A store that was expelled has updates that nobody else got. They can't be merged as they are: since then others have
forgotten deletes, which old updates would undo. So the states that both sides have of a key are joined aside, in
memory, where what either side has seen the end of stays over; and what the key shows then, but doesn't on the other
side, is written there, by a store as its own.

Either side is one store or several, which may share the keys out: of a key those count that have its partition in full.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from heapq import merge as merge_sorted
from itertools import chain, groupby, islice
from typing import Any, Final, NamedTuple

import msgpack

from everwrite.api.database import Database, open_database
from everwrite.bindings import contents
from everwrite.crdt.clock import merge
from everwrite.crdt.partitions import PartitionSet
from everwrite.errors import ConfigError
from everwrite.fs.scratch_files import ScratchFiles
from everwrite.replica.repair.read_repair import question_about
from everwrite.types.content import NO_CONTENT, KeyContent
from everwrite.types.json import json_access
from everwrite.types.streams import stream_access
from everwrite.types.table import KIND_NUMBERS, KINDS, types_with

__all__ = ["Addition", "Part", "Shown", "additions", "beyond", "replay"]

_PREFIX: Final = b"lane/"
_KEYS_AT_ONCE: Final = 1000
_LEAF_BITS: Final = 14


class Shown(NamedTuple):
    """What a key shows: its type, its value for display (None: there is none), its expiry time in Unix ms, and the
    content that `replay` writes."""

    kind: str
    value: Any
    deadline_ms: int | None = None
    content: KeyContent = NO_CONTENT

    def looks_like(self, other: Shown) -> bool:
        """Whether a client sees no difference."""
        return self[:3] == other[:3] and self.content.field_expiries_ms == other.content.field_expiries_ms


class Bounded(NamedTuple):
    """The value of a bounded counter."""

    value: int
    minimum: int


class Addition(NamedTuple):
    """A key that would show something else, had the other stores' updates come in time.

    `by_hand`: why `replay` leaves it as it is; empty: it writes it.
    """

    key: bytes
    now: Shown
    then: Shown
    by_hand: str


class Part(NamedTuple):
    """A store of one side. `partitions`: those that it was given in full, a bitmap (least significant bit first; empty:
    all)."""

    store: Database
    partitions: bytes = b""


def additions(others: Sequence[Part], here: Sequence[Part], *, incomplete: bool = False) -> Iterator[Addition]:
    """What `others` have that is lacking `here`, by key, but for what `replay` has written. Changes nothing.

    The stores that were expelled together belong into one call, since each has updates of the others. Raises
    ConfigError when the stores of a side don't hold all keys together (`incomplete`: the others needn't), and when
    updates of these stores were replayed before, but others with them, or not all of these.
    """
    sides = _sides(others, here, incomplete=incomplete)
    return _additions(*sides, _find_note(*sides).key)


def replay(others: Sequence[Part], here: Sequence[Part], *, incomplete: bool = False) -> Iterator[Addition]:
    """Write `here` what `others` alone have, as `additions` tells; yields each key when it is written.

    Each key is written at once, by one store that holds it, together with a note of how far this came: called again,
    after a crash or whenever, it goes on behind that. These writes are as old as the newest one that there is, so that
    what others write while these stores are away wins. Raises as `additions`.
    """
    away, home = _sides(others, here, incomplete=incomplete)
    note = _find_note(away, home)
    newest_ms = max(store.newest_timestamp for store in home.stores) >> 16
    for store in home.stores:
        store.set_time(newest_ms)
    try:
        for addition in _additions(away, home, note.key):
            if not addition.by_hand:
                writer, *replicas = home.holding(addition.key)
                for each in replicas:  # it writes over what they show, too
                    writer.join_states(each.answer(writer.question([addition.key])))
                with writer.batch() as batch:
                    batch._defer(
                        contents.update_content, writer, addition.key, addition.now.content, addition.then.content
                    )
                    batch.system_set(
                        note.name + b"/%012x" % writer.store_id, msgpack.packb([note.beyond, addition.key])
                    )
            yield addition
    finally:
        for store in home.stores:
            store.set_time(0)


def beyond(others: Iterable[Database], store: Database) -> dict[int, int]:
    """Up to which update of each origin `others` have applied more than `store`."""
    held = store.applied
    vector: Mapping[int, int] = merge(*(each.applied for each in others))
    return {origin: timestamp for origin, timestamp in vector.items() if held.get(origin, 0) < timestamp}


class _Side:
    """Stores, and which of them have which leaves of the digest in full."""

    def __init__(self, parts: Iterable[Part]) -> None:
        self._parts = [(store, _filled(store, partitions)) for store, partitions in parts]
        self.stores: Final = [store for store, _ in self._parts]

    def holding(self, key: bytes) -> list[Database]:
        return [store for store, leaves in self._parts if store.placement.partition_of(key, _LEAF_BITS) in leaves]

    def check_whole(self) -> None:
        """Raise ConfigError unless the stores hold all keys together."""
        held = frozenset[int]().union(*(leaves for _, leaves in self._parts))
        if missing := (1 << _LEAF_BITS) - len(held):
            share = max(1, round(100 * missing / (1 << _LEAF_BITS)))
            raise ConfigError(
                f"{', '.join(str(store.path) for store in self.stores)}: {share} % of the keys are in none of these: "
                "their region has more nodes than replicas, and each has a part of the keys; name the directories of "
                "all its nodes"
            )


def _filled(store: Database, partitions: bytes) -> frozenset[int]:
    """The leaves in some partitions of which a store lacks nothing."""
    given = PartitionSet(partitions or b"\1", (8 * len(partitions)).bit_length() - 1 if partitions else 0)
    return frozenset(given.leaves()).difference(
        PartitionSet(store.unfilled_partitions(_LEAF_BITS), _LEAF_BITS).leaves()
    )


def _sides(others: Iterable[Part], here: Iterable[Part], *, incomplete: bool) -> tuple[_Side, _Side]:
    away, home = _Side(others), _Side(here)
    home.check_whole()
    if not incomplete:
        away.check_whole()
    return away, home


class _Note(NamedTuple):
    """In the logs of the stores that a replay writes to: of which updates, by origin, and which key came last."""

    name: bytes
    beyond: dict[int, int]
    key: bytes | None


def _find_note(others: _Side, here: _Side) -> _Note:
    more: dict[int, int] = {}
    for store in here.stores:
        more |= beyond(others.stores, store)
    # Keys are written in their order: what any store has noted last was the last one.
    last: bytes | None = None
    for _, note in chain.from_iterable(store.system_items(_PREFIX) for store in here.stores):
        noted, key = msgpack.unpackb(note, strict_map_key=False)
        if noted == more:
            last = key if last is None else max(last, key)
        elif noted.keys() & more.keys():
            raise ConfigError(
                "some writes of these stores were already replayed from other directories, and would be applied twice. "
                "Name all directories of a region together; the remaining writes must be applied manually"
            )
    # Two that are written in different stores must not meet under one name.
    origins = b"".join(origin.to_bytes(8, "big") for origin in sorted(more))
    return _Note(_PREFIX + hashlib.blake2b(origins, digest_size=8).hexdigest().encode(), more, last)


# ---- what keys show ----


def _additions(others: _Side, here: _Side, written: bytes | None) -> Iterator[Addition]:
    """The additions, without what was written up to the key `written`."""
    listings = (store._keys(b"") for store in (*others.stores, *here.stores))
    keys = (key for key, _ in groupby(key for key, _ in merge_sorted(*listings)))
    while page := list(islice(keys, _KEYS_AT_ONCE)):
        for addition in _compare(others, here, page):
            if written is None or addition.key > written or addition.by_hand:
                yield addition


def _compare(others: _Side, here: _Side, keys: Iterable[bytes]) -> Iterator[Addition]:
    """The additions among these keys."""
    vectors = {id(store): store.applied for store in here.stores}
    touched = []
    for key in keys:
        away, home = others.holding(key), here.holding(key)
        applied = merge(*(vectors[id(store)] for store in home))
        if any(each.answer(question_about(key, applied)) for each in away):
            touched.append((key, away, home, applied))
    if not touched:
        return
    with closing(open_database("/aside", "os", files=ScratchFiles(), background=False)) as aside:
        for key, away, home, applied in touched:
            now = _joined(aside, home, key)
            then = _joined(aside, away, key)
            if not now.looks_like(then):
                by_hand = _by_hand(now, then) or _deleted(key, away, home, applied, now, then)
                yield Addition(key, now, then, by_hand)


def _joined(aside: Database, stores: Iterable[Database], key: bytes) -> Shown:
    """What a key shows once `aside` has what these stores have of it."""
    for each in stores:
        aside.join_states(each.answer(aside.question([key])))
    return _shown(aside, key)


# For display only. Any other type is shown as its elements by name if it has a list of them, else as `why` shows it.
_DISPLAY: Final[dict[str, Callable[[Database, bytes], Any]]] = {
    "string": lambda store, key: store.get(key),
    "set": lambda store, key: set(store.set(key)),
    "multi": lambda store, key: tuple(dict.fromkeys(store.multi(key).values)),
    "bounded counter": lambda store, key: Bounded(store.bounded_counter(key).value, store.bounded_counter(key).minimum),
    "sorted set": lambda store, key: dict(store.sorted_set(key).items()),
    "json": json_access.read_text,
    "stream": lambda store, key: [
        (b"%d-%d" % struct.unpack_from(">QQ", reference), *items)
        for reference, items in stream_access.entries(store, key)
    ],
}


def _shown(store: Database, key: bytes) -> Shown:
    content = contents.read_content(store, key)
    if not content.elements:
        return Shown(content.kind, None)
    if content.kind in _DISPLAY:
        value = _DISPLAY[content.kind](store, key)
    else:
        value = dict(content.elements) if content.kind in types_with("listed") else store.why(key).get("value")
    return Shown(content.kind, value, content.expiry_ms, content)


# ---- what cannot be written anew ----


def _by_hand(now: Shown, then: Shown) -> str:
    """Why no write of one store can make a key show that; empty: one can."""
    if then.kind == "multi" and len(then.value) > 1:
        return "it has concurrent values: write the one that is right"
    if then.kind == "stream":
        return "it is a stream, whose IDs only rise: add the missing entries with XADD"
    if sketch := KINDS[KIND_NUMBERS[then.kind]].sketch:
        return f"it is a {sketch}, whose items are unknown: add them again"
    if then.kind == "bounded counter" and now.kind == "bounded counter":
        if then.value.minimum != now.value.minimum:
            return "it was created with another minimum"
        if then.value.value < now.value.value:
            return "it was decremented: decrement it where there are rights"
    return ""


def _deleted(
    key: bytes,
    others: Iterable[Database],
    here: Iterable[Database],
    applied: Mapping[int, int],
    now: Shown,
    then: Shown,
) -> str:
    """Why a string may have been deleted after it was written, which nobody knows any more; empty: it wasn't.

    The stores here have had the key before the others wrote it, and have nothing of it, not even a tombstone.
    """
    if now.kind != "none" or then.kind != "string":
        return ""
    if any(store.why(key)["substates"]["register"] is not None for store in here):
        return ""
    before = (each.why(key)["context"].items() for each in others)
    if any(applied.get(origin, 0) >= timestamp for context in before for origin, timestamp in context):
        return "it was deleted, before or after this was written: write it if it is still wanted"
    return ""
