"""One index in memory: documents under dense ids, and the indexes of their fields. It knows nothing of the store.

Invariant: the documents of an open snapshot do not change. While there is one, an update takes a new id, and the old
one is retired until the snapshots that have it are closed.
"""

import math
from collections import deque
from collections.abc import Callable, Generator, Hashable, Iterable, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from pyroaring import BitMap

from everwrite.server.commands.resp.arguments import shown
from everwrite.server.search.indexing.columns import Column, export_items, slices_of
from everwrite.server.search.indexing.containers import SplitDict, untracked_list
from everwrite.server.search.indexing.fields import (
    MIRRORED_TYPES,
    FieldIndex,
    NumberField,
    Raw,
    TermField,
    VectorField,
    field_index,
)
from everwrite.server.search.schema.definitions import Definition
from everwrite.server.search.steps import WAIT, Records, Steps

__all__ = ["INDEXED_BYTES_MAX", "NO_STAMP", "TOO_LARGE", "Index", "Stamp", "Subset", "Values"]

# The raw value of each field of the schema, or None; or why the document could not be read.
Values = Sequence[Raw | None] | str
# See `stamp_of` in documents.pyx. No key has the version 0.
Stamp = tuple[int, int, bool]
# The arguments of `Index.subset`.
Subset = tuple[Hashable, Callable[[bytes], bool]]
NO_STAMP: Final[Stamp] = 0, 0, False
INDEXED_BYTES_MAX: Final = 4 << 20
TOO_LARGE: Final = f"the indexed values exceed {INDEXED_BYTES_MAX >> 20} MiB"
# Estimates, beside the content: of an empty index, of each of its fields, and of a document.
_INDEX_BYTES: Final = 8 << 10
_FIELD_BYTES: Final = 3 << 10
_DOCUMENT_BYTES: Final = 150
_EXPIRY_BLOCK: Final = 1024
_SUBSETS_MAX: Final = 8
_encode: Final = msgspec.json.Encoder().encode


def _digest(values: Values) -> tuple[int, int]:
    """A keyed hash of the values, and their size."""
    texts = [each if type(each) is bytes else b"" if each is None else _encode(each) for each in values]
    return hash((*texts, *[each is None for each in values])), sum(map(len, texts))


class Index:
    """The documents of one definition.

    Attributes:
        keys: By document id.
        live: The documents that a new query sees.
        failed: Those with a value that does not suit its field. They match no query.
        last_failure: The key of the latest of those, and the reason.
        lengths: The words of each document, weighted by field. `total_length` is their sum over `live`.
        indexed_bytes: The size of all values that it has ever indexed.
        versions: The version of the key from which each document was read; 0: unknown.
    """

    def __init__(self, definition: Definition) -> None:
        self.fields: dict[bytes, FieldIndex] = {}
        self.keys: list[bytes] = untracked_list()
        self.ids = SplitDict()
        self.live, self.failed, self._free = BitMap(), BitMap(), BitMap()
        self.last_failure: tuple[bytes, str] | None = None
        self.lengths, self.total_length = Column(np.float64), 0.0
        self.versions, self._digests, self._key_bytes = Column(np.int64), Column(np.int64), 0
        # The other two are lower bounds: for each block of documents, and for all.
        self._expiries, self._block_expiries = Column(np.float64, math.inf), Column(np.float64, math.inf)
        self.next_expiry_ms = math.inf
        self._with_field_ttls = BitMap()
        self._is_exporting, self.indexed_bytes = False, 0
        self._live_copy: BitMap | None = None  # shared by snapshots, until `live` changes
        self._snapshots: dict[int, None] = {}
        self._last_snapshot = 0
        self._retired: deque[tuple[int, int]] = deque()
        self._subsets: dict[Hashable, tuple[BitMap, BitMap]] = {}
        self.extend(definition)

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        fields = sum(_FIELD_BYTES + each.size_bytes for each in self.fields.values())
        columns = sum(each.values.nbytes for each in (self.lengths, self.versions, self._digests, self._expiries))
        # A slot in `keys`, and at worst a bit in each bitmap.
        per_id = 10 + (len(self.fields) + len(self._subsets)) // 4
        return _INDEX_BYTES + fields + columns + self._key_bytes + per_id * len(self.keys) + 100 * len(self._retired)

    @property
    def has_chores(self) -> bool:
        """Whether `optimize` has work, now or once the snapshots are closed."""
        return bool(self._retired or (self.vectors and any(each.vectors.backlog for each in self.vectors.values())))

    # -- updates

    def extend(self, definition: Definition) -> None:
        """Adopt a definition that has further fields. The documents lack them until they are `put` again."""
        self.definition, self.fields = definition, self.fields.copy()
        for name, field in definition.fields.items():
            if name not in self.fields:
                self.fields[name] = added = field_index(field, definition)
                if self.keys:
                    added.put(len(self.keys) - 1, None)  # so that its columns cover all documents
        self.terms = {name: each for name, each in self.fields.items() if isinstance(each, TermField)}
        self.numbers = {name: each for name, each in self.fields.items() if isinstance(each, NumberField)}
        self.vectors = {name: each for name, each in self.fields.items() if isinstance(each, VectorField)}
        self.mirrors = {name: x for name, x in (self.terms | self.numbers).items() if x.field.type in MIRRORED_TYPES}
        self.versions.values[:] = 0

    def holds(self, doc: int, values: Values) -> bool:
        """Whether a document was indexed with these values."""
        return bool(self._digests.values[doc] == _digest(values)[0])

    def accepts(self, values: Values) -> bool:
        """Whether a document with these values would be live."""
        if isinstance(values, str) or _digest(values)[1] > INDEXED_BYTES_MAX:
            return False
        try:
            for each, raw in zip(self.fields.values(), values, strict=True):
                if raw is not None:
                    each.parse(raw)
        except ValueError, OverflowError:
            return False
        return True

    def put(self, key: bytes, values: Values, stamp: Stamp = NO_STAMP) -> None:
        """Add or update a document. At its expiry time, `take_expired` returns it."""
        doc, (digest, size) = self.ids.get(key), _digest(values)
        if doc is None or self._digests.values[doc] != digest:
            if doc is not None and not self._snapshots:
                self._hide(doc)
            else:
                self.remove(key)
                doc = self._allocate(key)
            self._digests[doc] = digest
            self.indexed_bytes += size
            self._fill(doc, TOO_LARGE if size > INDEXED_BYTES_MAX else values)
        self.versions[doc], expiry_ms, is_of_field = stamp
        (self._with_field_ttls.add if is_of_field else self._with_field_ttls.discard)(doc)
        self._expiries[doc] = expiry_ms or math.inf
        if expiry_ms:
            block, bounds = doc // _EXPIRY_BLOCK, self._block_expiries
            bounds[block] = min(expiry_ms, bounds.values[block]) if block < len(bounds.values) else expiry_ms
            self.next_expiry_ms = min(self.next_expiry_ms, expiry_ms)

    def remove(self, key: bytes) -> None:
        """Remove a document, if it is there."""
        # Two releases, so that updates free ids faster than they retire them.
        if self.retire(key) and self._release():
            self._release()

    def retire(self, key: bytes) -> bool:
        """As `remove`, but leaves the work on its fields to `optimize`. Returns whether it was there."""
        if (doc := self.ids.pop(key)) is not None:
            self._hide(doc)
            self.versions[doc], self._expiries[doc] = 0, math.inf
            self._retired.append((self._last_snapshot, doc))
        return doc is not None

    def optimize(self) -> bool:
        """Do one step of work that no query waits for. Returns False if there is none."""
        if self._release():
            return True
        return not self._is_exporting and any(each.vectors.optimize() for each in self.vectors.values())

    def shed(self) -> bool:
        """Free some memory that no document needs. Returns False if there is none."""
        return sum(self._release() for _ in range(64)) > 0 or any(x.vectors.shed() for x in self.vectors.values())

    def dismantle(self) -> Steps[None]:
        """Free its memory in steps, once its snapshots are closed. It cannot be used afterwards."""
        while self._snapshots:
            yield WAIT
        containers: list[Any] = [self.keys, *self.ids.parts]
        for items in containers + [x for each in self.fields.values() for x in each.containers()]:
            while items:
                # The items of a short list may be large.
                for _ in range(min(len(items) // 64 + 1, 1024)):
                    (items.popitem if isinstance(items, dict) else items.pop)()
                yield None

    def take_expired(self, now_ms: int) -> list[tuple[int, bool]]:
        """Some of the documents whose expiry time has come, and whether only a field has expired.

        More may follow while `next_expiry_ms` has passed.
        """
        bounds = self._block_expiries.values
        start = (block := int(bounds.argmin())) * _EXPIRY_BLOCK
        expiries = self._expiries.values[start : start + _EXPIRY_BLOCK]
        due = np.flatnonzero(expiries <= now_ms)
        expiries[due], self.versions.values[due + start] = math.inf, 0
        bounds[block] = expiries.min()
        self.next_expiry_ms = float(bounds.min())
        return [(doc, doc in self._with_field_ttls) for doc in (due + start).tolist()]

    def _allocate(self, key: bytes) -> int:
        if self._free:
            self.keys[doc := self._free.pop()] = key
        else:
            doc = len(self.keys)
            self.keys.append(key)
        self.ids[key] = doc
        self._key_bytes += _DOCUMENT_BYTES + len(key)
        return doc

    def _fill(self, doc: int, values: Values) -> None:
        length, failure = 0.0, values if isinstance(values, str) else ""
        for each, raw in () if isinstance(values, str) else zip(self.fields.values(), values, strict=True):
            try:
                parsed: Any = None if raw is None else each.parse(raw)
            except (ValueError, OverflowError) as error:
                failure = f"field '{shown(each.field.name)}': {error}"
                break
            each.put(doc, parsed)
            if (mirror := self.mirrors.get(each.field.name)) is not None:
                is_mirrored = raw is None or mirror.mirrors(raw, parsed)
                (mirror.unmirrored.discard if is_mirrored else mirror.unmirrored.add)(doc)
            if each.field.type == "TEXT" and parsed is not None:
                length += each.field.weight * len(parsed[0])
        if failure:
            length, self.last_failure = 0.0, (self.keys[doc], failure)
            self._clear(doc)
        (self.failed if failure else self.live).add(doc)
        self.lengths[doc], self._live_copy = length, None
        self.total_length += length

    def _hide(self, doc: int) -> None:
        self.live.discard(doc)
        self._live_copy = None
        self.failed.discard(doc)
        self.total_length -= float(self.lengths.values[doc])
        if self.last_failure is not None and self.last_failure[0] == self.keys[doc]:
            self.last_failure = None  # the key may have been erased

    def _clear(self, doc: int) -> None:
        for each in self.fields.values():
            each.put(doc, None)

    def _release(self) -> bool:
        if not self._retired or next(iter(self._snapshots), math.inf) <= self._retired[0][0]:
            return False
        doc = self._retired.popleft()[1]
        self._clear(doc)
        for tested, passed in self._subsets.values():
            tested.discard(doc)
            passed.discard(doc)
        self._key_bytes -= _DOCUMENT_BYTES + len(self.keys[doc])
        self.keys[doc] = b""
        self._free.add(doc)
        return True

    # -- reads

    def open_snapshot(self) -> tuple[int, BitMap]:
        """A handle for `close_snapshot`, and the live documents, which the caller must not change."""
        self._last_snapshot += 1
        self._snapshots[self._last_snapshot] = None
        if self._live_copy is None:
            self._live_copy = self.live.copy()
        return self._last_snapshot, self._live_copy

    def is_current(self, docs: BitMap) -> bool:
        """Whether no document has come or gone since `open_snapshot` returned `docs`."""
        return docs is self._live_copy

    def close_snapshot(self, handle: int) -> None:
        """Allow the snapshot's documents to change."""
        del self._snapshots[handle]

    def subset(self, docs: BitMap, name: Hashable, test: Callable[[bytes], bool]) -> Steps[BitMap]:
        """Those of a snapshot's `docs` whose keys pass a test. Its results are cached under `name`."""
        self._subsets[name] = tested, passed = self._subsets.pop(name, (BitMap(), BitMap()))
        if len(self._subsets) > _SUBSETS_MAX:
            del self._subsets[next(iter(self._subsets))]
        for some in slices_of(docs - tested, 512):
            passed.update([doc for doc in some - tested if test(self.keys[doc])])
            tested |= some
            yield None
        return docs & passed

    # -- checkpoints

    def export(self, omitted: Iterable[bytes]) -> Generator[Any]:
        """The live documents as of the first record, except those with the `omitted` keys. Close it when done."""
        snapshot, docs = self.open_snapshot()
        self._is_exporting = True
        try:
            docs = docs - BitMap([doc for doc in map(self.ids.get, omitted) if doc is not None])
            fields = [*self.fields.values()]
            yield docs.serialize()
            yield from export_items(self.keys, docs, b"")
            yield from self.lengths.export(docs)
            for some in slices_of(docs):
                # Stamps change in place, so each is read in one step.
                columns = [*self.versions.export(some), *self._expiries.export(some)]
                yield *columns, (self._with_field_ttls & some).serialize()
            for each in fields:
                yield from each.export(docs)
        finally:
            self._is_exporting = False
            self.close_snapshot(snapshot)

    def restore(self, records: Records) -> Steps[None]:
        """The inverse of `export`, for an empty index. Its documents appear in the last step."""
        docs = BitMap.deserialize(next(records))
        while (keys := next(records)) is not None:
            for doc, key in enumerate(keys, len(self.keys)):
                if doc in docs:
                    self.ids[key] = doc
                    self._key_bytes += _DOCUMENT_BYTES + len(key)
            self.keys += keys
            yield None
        yield from self.lengths.restore(records, docs)
        for some in slices_of(docs):
            *columns, with_field_ttls = next(records)
            self._with_field_ttls |= BitMap.deserialize(with_field_ttls)
            for column in (self.versions, self._expiries):
                yield from column.restore(iter([columns.pop(0)]), some)
        for each in self.fields.values():
            yield from each.restore(records, docs)
        for start in range(0, len(self.keys), _EXPIRY_BLOCK):
            self._block_expiries[start // _EXPIRY_BLOCK] = self._expiries.values[start : start + _EXPIRY_BLOCK].min()
        self._digests[len(self.keys)] = 0  # they are keyed by the process
        self.next_expiry_ms = float(self._block_expiries.values.min())
        self.total_length = float(self.lengths.values.sum())
        self.live, self._live_copy, self._free = docs, None, BitMap(range(len(self.keys))) - docs
