"""Counts a source's keys, and keeps a stratified sample of their values for a trial import.

A stratum has the keys of one type and of similar size, so a few large keys are never lost among many small ones.
"""

import heapq
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from everwrite.client.replies import ErrorReply
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import AuthenticationError, ServerError
from everwrite.server.commands.rdb.files import describe
from everwrite.server.commands.rdb.foreign_sketches import FOREIGN, ForeignSketch
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import Entry, RdbError, Value
from everwrite.server.commands.types.form_table import BY_NAME, footprint, type_of
from everwrite.server.common.util.key_groups import masked
from everwrite.server.tools.transfer.connection import Words
from everwrite.server.tools.transfer.loader import ARGUMENT_BYTES_MAX
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.sampling import Page
from everwrite.server.tools.transfer.scanner import PAGE_ITEMS, Scanner

__all__ = ["Census", "Piece", "Stratum"]

_SKETCHES_MAX: Final = 10_000
STRATUM_BYTES: Final = 2 << 20
# Of a larger value only a part is read.
PIECE_BYTES: Final = 256 << 10
KEY_BYTES_MAX: Final = 1 << 16
# In place of MEMORY USAGE.
_KEY_BYTES: Final = 56
_ELEMENT_BYTES: Final = 32


@dataclass(order=True, slots=True)
class Piece:
    """A sampled key, or a part of it. `size` is in the source's measure; `entry` is None until it has been read."""

    rank: float
    size: float
    entry: Entry | None = field(default=None, compare=False)
    is_dropped: bool = False


@dataclass
class Stratum:
    """The keys of one type and size class: their total `size`, and `pieces`, a sample of about `STRATUM_BYTES`."""

    size: float = 0.0
    pieces: list[Piece] = field(default_factory=list)
    _held: float = 0.0
    _rank_min: float = 0.0

    def offer(self, rank: float, size: float) -> Piece | None:
        """The piece for a key with a random `rank`, if it is among the highest so far."""
        if rank < self._rank_min:
            return None
        heapq.heappush(self.pieces, piece := Piece(rank, size))
        self._held += size
        while self._held > STRATUM_BYTES and len(self.pieces) > 1:
            dropped = heapq.heappop(self.pieces)
            dropped.is_dropped, self._rank_min = True, dropped.rank
            self._held -= dropped.size
        return None if piece.is_dropped else piece


class Census:
    """What is known of the keys. For a sampled server, counts are extrapolated.

    Attributes:
        types, databases: The keys by type and by database, without those that are `skipped` or `unread`.
        skipped: By reason, the number of keys that an import would leave out, and an example.
        sketches: Those among them that cannot be converted, up to 10,000, with the titles of their types.
        unread: The keys whose type or size the server would not tell.
        memory_bytes: The sum of MEMORY USAGE.
    """

    def __init__(self, report: Report) -> None:
        self.strata: dict[tuple[bytes, int, int], Stratum] = {}
        self.types: dict[str, float] = {}
        self.databases: dict[int, float] = {}
        self.skipped: dict[str, tuple[float, str]] = {}
        self.sketches: dict[str, str] = {}
        self.unread = self.memory_bytes = 0.0
        self._report = report
        self._random = random.Random(0)
        self._refusals = Counter[bytes]()

    def skip(self, entry: Entry, reason: str, weight: float = 1) -> None:
        """Count a key that an import would leave out."""
        count, example = self.skipped.get(reason) or (0, _shown(entry))
        self.skipped[reason] = count + weight, example
        for sketch in FOREIGN.values():
            if reason == sketch.reason:
                self.name_sketch(entry, sketch)

    def name_sketch(self, entry: Entry, sketch: ForeignSketch) -> None:
        """Note a key that cannot be converted, whether or not it is counted."""
        name = _shown(entry)
        if len(self.sketches) < _SKETCHES_MAX:
            self.sketches[name] = sketch.title
        elif name not in self.sketches:
            self.warn(f"only the first {_SKETCHES_MAX:,} {sketch.title}s are named")

    def warn(self, text: str) -> None:
        """Report metadata that an import would leave out."""
        self._report.warn(text)

    def add_entry(self, entry: Entry) -> None:
        """Count a key of a file."""
        assert entry.value is not None
        kind, length = type_of(entry.value).name, type_of(entry.value).length(entry.value)
        if self._is_importable(entry, kind, length, 1):
            size = footprint(entry)
            count = _items_to_read(kind, length, size)
            if piece := self._add(entry.database, kind, size, count / length if count < length else 1, 1):
                piece.entry = (
                    entry._replace(value=type_of(entry.value).head(entry.value, count)) if count < length else entry
                )

    def add_page(self, scanner: Scanner, page: Page) -> None:
        """Count keys of a server, and read those that join the sample. Raises what `Connection.call` raises."""
        database, weight = page.database, page.weight
        known = {}
        for key, kind in page.kinds.items():
            if kind in BY_NAME:
                known[key] = kind
            elif not kind:
                self.unread += weight
            elif kind in FOREIGN:
                self.skip(Entry(database, key, None), FOREIGN[kind].reason, weight)
            elif kind != b"none":
                self.skip(Entry(database, key, None), f"the type {kind.decode(errors='replace')} is missing", weight)
        usages = self._numbers(scanner, database, [(b"MEMORY", b"USAGE", key) for key in known])
        # A key's memory bounds its length, so a small key needs no second command.
        unsure = [key for key, usage in zip(known, usages, strict=True) if usage is None or usage > PAGE_ITEMS]
        counting = [(_length_command(known[key]), key) for key in unsure]
        lengths = dict(zip(unsure, self._numbers(scanner, database, counting), strict=True))
        wanted = []
        for (key, kind), usage in zip(known.items(), usages, strict=True):
            if (length := lengths.get(key, 1)) is None:
                self.unread += weight
            elif usage != 0 and self._is_importable(Entry(database, key, None), kind, length, weight):
                self.memory_bytes += weight * (usage or 0)
                size = usage or _KEY_BYTES + len(key) + length * (1 if kind == b"string" else _ELEMENT_BYTES)
                count = _items_to_read(kind, length, size)
                if piece := self._add(database, kind, size, count / length if count < length else 1, weight):
                    wanted.append((piece, key, kind, count, length))
        try:
            self._read(scanner, database, [each for each in wanted if not each[0].is_dropped])
        except (AuthenticationError, ServerError, RdbError) as error:
            self._refused(b"values", f"some values could not be read: {error}")

    def _is_importable(self, entry: Entry, kind: bytes, length: int, weight: float) -> bool:
        if entry.database >= DATABASES:
            self.skip(entry, f"there are only the databases 0 to {DATABASES - 1}", weight)
        elif len(entry.key) > KEY_BYTES_MAX:
            self.skip(entry, "a key is longer than 64 KiB", weight)
        elif kind == b"string" and length > ARGUMENT_BYTES_MAX:
            self.skip(entry, "a value is larger than 64 MiB", weight)
        else:
            return True
        return False

    def _add(self, database: int, kind: bytes, size: int, share: float, weight: float) -> Piece | None:
        name = kind.decode()
        self.types[name] = self.types.get(name, 0) + weight
        self.databases[database] = self.databases.get(database, 0) + weight
        place = kind, size.bit_length() // 3, int(weight).bit_length() // 2
        stratum = self.strata.get(place) or self.strata.setdefault(place, Stratum())
        stratum.size += size * weight
        return stratum.offer(self._random.random(), size * share)

    def _numbers(self, scanner: Scanner, database: int, commands: Sequence[Words]) -> list[int | None]:
        """The replies; 0 for a key that is gone, and None for an error."""
        replies: list[Any] = scanner.connection.pipeline(commands, database)
        for words, reply in zip(commands, replies, strict=True):
            if isinstance(reply, ErrorReply):
                self._refused(words[0], f"the sizes of some keys are unknown or rough: {reply}")
        return [None if isinstance(reply, ErrorReply) else reply or 0 for reply in replies]

    def _refused(self, what: bytes, text: str) -> None:
        # The text may name the key.
        self._refusals[what] += 1
        if self._refusals[what] == 1:
            self._report.warn(text)

    def _read(self, scanner: Scanner, database: int, wanted: list[tuple[Piece, bytes, bytes, int, int]]) -> None:
        # A document cannot be read in parts, and would block the server.
        whole = {
            key: piece for piece, key, _, count, length in wanted if count >= length and piece.size <= STRATUM_BYTES
        }
        for entry in scanner.read(database, [*whole]):
            whole[entry.key].entry = None if entry.value is None else entry
        for piece, key, kind, count, length in wanted:
            if count < length and (value := _first_page(scanner, database, key, kind, count)):
                # A scan's page has about as many elements as were asked for.
                piece.size *= type_of(value).length(value) / count
                piece.entry = Entry(database, key, value)


def _shown(entry: Entry) -> str:
    return describe(Entry(entry.database, masked(entry.key.decode(errors="backslashreplace")).encode(), None))


def _length_command(kind: bytes) -> bytes:
    return b"STRLEN" if kind == b"string" else BY_NAME[kind].size_command


def _items_to_read(kind: bytes, length: int, size: int) -> int:
    count = max(min(length * PIECE_BYTES // size, length), 1)
    return count if kind == b"string" else min(count, PAGE_ITEMS)


def _first_page(scanner: Scanner, database: int, key: bytes, kind: bytes, count: int) -> Value | None:
    def call(*words: bytes) -> Any:
        return scanner.connection.call(*words, database=database)

    reader = KeyReader(call, key, count, field_ttls=scanner.connection.has_field_ttls)
    return next(BY_NAME[kind].pages(reader), None)
