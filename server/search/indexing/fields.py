"""The index of one field, for each type.

`parse` takes a hash's value (bytes) or the matches of a JSON path (a list), and raises ValueError if they do not suit
the type. `put` takes its result, or None for no value. `export` gives the records of a snapshot's documents, which
`restore` reads into an empty field.

A field of the `MIRRORED_TYPES` can stand in for the store: `values_of` gives the stored values of all documents but the
`unmirrored` ones, such as those with an array, or with a tag that was split or case-folded.
"""

import math
from array import array
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

import numpy as np
import Stemmer
from pyroaring import BitMap

from everwrite.server.search.indexing.columns import (
    DOCS_PER_STEP,
    Array,
    Column,
    bitmap_of,
    export_items,
    ids_in,
    slices_of,
)
from everwrite.server.search.indexing.containers import untracked_list
from everwrite.server.search.indexing.terms import Terms
from everwrite.server.search.indexing.vectors import Vectors, parse_vector
from everwrite.server.search.schema.chinese import CHINESE
from everwrite.server.search.schema.definitions import Definition, Field
from everwrite.server.search.schema.tokens import fold_case
from everwrite.server.search.schema.words import number_in
from everwrite.server.search.steps import Records, Steps

__all__ = [
    "MIRRORED_TYPES", "FieldIndex", "NumberField", "Raw", "TermField", "VectorField", "field_index", "meters_between",
    "point_in", "stemmer_of",
]  # fmt: skip

Raw = bytes | list[Any]
EARTH_RADIUS_METERS: Final = 6372797.560856  # as in GEODIST
STEMMED_BYTES_MAX: Final = 64
MIRRORED_TYPES: Final = ("TAG", "NUMERIC")
_ENTRY_BYTES: Final = 56
_SLOT_BYTES: Final = 9


def _scalars(matches: list[Any]) -> list[Any]:
    return [item for each in matches for item in (each if isinstance(each, list) else (each,)) if item is not None]


def _is_scalar(raw: Raw) -> bool:
    return isinstance(raw, bytes) or (len(raw) == 1 and type(raw[0]) in (str, int, float))


def _strings(raw: Raw, *, booleans: bool = False) -> list[bytes]:
    if isinstance(raw, bytes):
        return [raw]
    items = [str(each).lower() if booleans and isinstance(each, bool) else each for each in _scalars(raw)]
    if not all(isinstance(each, str) for each in items):
        raise ValueError("the value is not a string")
    return [each.encode() for each in items]


@cache
def stemmer_of(language: str) -> Callable[[bytes], bytes]:
    """The function that gives the stem of a word. Chinese has no stems, but often English words."""
    return partial(_stem, Stemmer.Stemmer("english" if language == CHINESE else language, 0).stemWord)


def _stem(stemmer: Callable[[bytes], bytes], word: bytes) -> bytes:
    try:
        return stemmer(word) if len(word) <= STEMMED_BYTES_MAX else word
    except UnicodeError:
        return word


class TermField:
    """TEXT or TAG. If it is SORTABLE, `sort_keys` has each document's first value."""

    def __init__(self, field: Field, definition: Definition) -> None:
        self.field, self.present, self._definition = field, BitMap(), definition
        stems = field.type == "TEXT" and b"NOSTEM" not in field.flags
        self.terms = Terms(stemmer_of(definition.language) if stems else None)
        self.sort_keys: list[bytes | None] | None = untracked_list() if b"SORTABLE" in field.flags else None
        self._sort_bytes, self.unmirrored = 0, BitMap()

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        slots = self.terms.slot_bytes + _SLOT_BYTES * len(self.sort_keys or ())
        return self.terms.size_bytes + self._sort_bytes + slots

    def containers(self) -> list[Any]:
        """See `Index.dismantle`."""
        return [*self.terms.containers(), self.sort_keys]

    def parse(self, raw: Raw) -> tuple[list[bytes | None], bytes] | None:
        """The terms, and the first value."""
        field, flags = self.field, self.field.flags
        texts = _strings(raw, booleans=field.type == "TAG")
        terms: list[bytes | None] = []
        for text in () if b"NOINDEX" in flags else texts:
            if field.type == "TEXT":
                if terms:
                    terms.append(None)
                terms += self._definition.words_in(text) if text or b"INDEXEMPTY" not in flags else [b""]
                continue
            for tag in map(bytes.strip, text.split(field.separator)) if field.separator else (text,):
                if tag or b"INDEXEMPTY" in flags:
                    terms.append(tag if b"CASESENSITIVE" in flags else fold_case(tag))
        return (terms, texts[0]) if texts else None

    def put(self, doc: int, value: tuple[list[bytes | None], bytes] | None) -> None:
        """Replace a document's value."""
        while self.sort_keys is not None and len(self.sort_keys) <= doc:
            self.sort_keys.append(None)
        if doc in self.present:
            self.present.remove(doc)
            self.terms.remove(doc)
            if self.sort_keys is not None:
                self._sort_bytes -= _ENTRY_BYTES + len(self.sort_keys[doc] or b"")
                self.sort_keys[doc] = None
        if value is not None:
            self.present.add(doc)
            self.terms.add(doc, value[0])
            if self.sort_keys is not None:
                self.sort_keys[doc] = key = value[1] if b"UNF" in self.field.flags else fold_case(value[1])
                self._sort_bytes += _ENTRY_BYTES + len(key)

    def mirrors(self, raw: Raw, value: tuple[list[bytes | None], bytes] | None) -> bool:
        """Whether `values_of` will give `raw`, which was parsed as `value`."""
        return value is not None and value[0] == [value[1]] and _is_scalar(raw)

    def values_of(self, docs: array[int]) -> list[Any]:
        """The tag of each document, or None."""
        return self.terms.first_terms(docs.tobytes())

    def export(self, docs: BitMap) -> Records:
        """See the module."""
        yield (self.present & docs).serialize(), (self.unmirrored & docs).serialize()
        start = 1
        while some := self.terms.export_terms(start, docs):
            start += len(some)
            yield some
        yield None
        yield from export_items(self.terms.sequences, docs)
        yield from export_items(self.sort_keys or (), docs)

    def restore(self, records: Records, _docs: BitMap) -> Steps[None]:
        """See the module."""
        self.present, self.unmirrored = map(BitMap.deserialize, next(records))
        for take in (self.terms.restore_terms, self.terms.restore_sequences, self._restore_sort_keys):
            while (some := next(records)) is not None:
                take(some)
                yield None

    def _restore_sort_keys(self, keys: list[bytes | None]) -> None:
        if self.sort_keys is not None:
            self.sort_keys += keys
            self._sort_bytes += sum(_ENTRY_BYTES + len(each) for each in keys if each is not None)


def point_in(text: bytes) -> complex:
    """A longitude and a latitude. Raises ValueError."""
    match [number_in(part) for part in text.replace(b",", b" ").split(None, 2)]:
        case [float(longitude), float(latitude)] if abs(longitude) <= 180 and abs(latitude) <= 90:
            return complex(longitude, latitude)
    raise ValueError("the value is not 'longitude,latitude'")


def meters_between(points: Array, longitude: float, latitude: float) -> Array:
    """The haversine distances from one point to those of a GEO field."""
    latitudes, latitude = np.radians(points.imag), math.radians(latitude)
    across = np.sin(np.radians(points.real - longitude) / 2) ** 2 * np.cos(latitudes) * math.cos(latitude)
    sines = np.sqrt(np.minimum(np.sin((latitudes - latitude) / 2) ** 2 + across, 1))
    meters: Array = 2 * EARTH_RADIUS_METERS * np.arcsin(sines)
    return meters


class NumberField:
    """NUMERIC, or GEO with points as complex numbers. `first` has each document's first value, or NaN."""

    def __init__(self, field: Field) -> None:
        self.field, self.present, self.unmirrored = field, BitMap(), BitMap()
        self.first = Column(np.complex128 if field.type == "GEO" else np.float64, math.nan)
        self._further: list[bytes] = untracked_list()
        self._has_further, self._further_bytes = BitMap(), 0

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        return self.first.values.nbytes + self._further_bytes + _SLOT_BYTES * len(self._further)

    def containers(self) -> list[Any]:
        """See `Index.dismantle`."""
        return [self._further]

    def parse(self, raw: Raw) -> list[Any] | None:
        """The numbers or points."""
        if self.field.type == "GEO":
            return [point_in(each) for each in _strings(raw)] or None
        if isinstance(raw, bytes):
            if (number := number_in(raw)) is not None:
                return [number]
        elif set(map(type, numbers := _scalars(raw))) <= {int, float}:
            return list(map(float, numbers)) or None
        raise ValueError("the value is not a number")

    def put(self, doc: int, value: list[Any] | None) -> None:
        """Replace a document's value."""
        if doc in self._has_further:
            self._further_bytes -= _ENTRY_BYTES + len(self._further[doc])
            self._further[doc] = b""
            self._has_further.remove(doc)
        self.first[doc] = value[0] if value else math.nan
        (self.present.add if value else self.present.discard)(doc)
        if value and len(value) > 1:
            self._further += [b""] * (doc + 1 - len(self._further))
            self._further[doc] = packed = np.array(value[1:], self.first.values.dtype).tobytes()
            self._further_bytes += _ENTRY_BYTES + len(packed)
            self._has_further.add(doc)

    def mirrors(self, raw: Raw, _value: object) -> bool:
        """Whether `values_of` will give `raw`."""
        return _is_scalar(raw)

    def values_of(self, docs: array[int]) -> list[Any]:
        """The first number of each document, or NaN."""
        values: list[float] = self.first.values.take(np.frombuffer(docs, np.uint32)).tolist()
        return values

    def export(self, docs: BitMap) -> Records:
        """See the module."""
        yield [(each & docs).serialize() for each in (self.present, self.unmirrored, self._has_further)]
        yield from self.first.export(docs)
        yield from export_items(self._further, docs, b"")

    def restore(self, records: Records, docs: BitMap) -> Steps[None]:
        """See the module."""
        self.present, self.unmirrored, self._has_further = map(BitMap.deserialize, next(records))
        yield from self.first.restore(records, docs)
        while (some := next(records)) is not None:
            self._further += some
            self._further_bytes += sum(_ENTRY_BYTES + len(each) for each in some if each)
            yield None

    def select(self, docs: BitMap, test: Callable[[Array], Array]) -> Steps[BitMap]:
        """Those of `docs` with a value that passes a vectorized test."""
        found = BitMap()
        if docs and 2 * len(docs) > (end := docs.max() + 1):
            # Testing the whole column is cheaper than gathering most of it.
            for start in range(0, end, DOCS_PER_STEP):
                passed = np.flatnonzero(test(self.first.values[start : min(start + DOCS_PER_STEP, end)]))
                found |= bitmap_of((passed + start).astype(np.uint32))
                yield None
            found &= docs
        else:
            for some in slices_of(docs):
                ids = ids_in(some)
                found |= bitmap_of(ids.compress(test(self.first.values.take(ids))))
                yield None
        for doc in (docs & self._has_further) - found if self._further else ():
            if test(np.frombuffer(self._further[doc], self.first.values.dtype)).any():
                found.add(doc)
            yield None
        return found


class VectorField:
    """VECTOR."""

    def __init__(self, field: Field) -> None:
        self.field, self.present, self.vectors = field, BitMap(), Vectors(field)

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory in use."""
        return self.vectors.size_bytes

    def containers(self) -> list[Any]:
        """See `Index.dismantle`."""
        return [self.vectors.segments]

    def parse(self, raw: Raw) -> Array | None:
        """The vector."""
        if isinstance(raw, bytes):
            return parse_vector(self.field, raw)
        if len(raw) > 1 and isinstance(raw[0], list):
            raise ValueError("several vectors in one field are not supported")
        return None if raw == [None] else parse_vector(self.field, raw[0] if isinstance(raw[0], list) else raw)

    def put(self, doc: int, value: Array | None) -> None:
        """Replace a document's value."""
        (self.present.discard if value is None else self.present.add)(doc)
        self.vectors.put(doc, value)

    def export(self, docs: BitMap) -> Records:
        """See the module."""
        yield (present := self.present & docs).serialize()
        yield from self.vectors.export(present)

    def restore(self, records: Records, _docs: BitMap) -> Steps[None]:
        """See the module."""
        self.present = BitMap.deserialize(next(records))
        yield from self.vectors.restore(records, len(self.present))


FieldIndex = TermField | NumberField | VectorField


def field_index(field: Field, definition: Definition) -> FieldIndex:
    """An empty index for a field."""
    if field.type in ("TEXT", "TAG"):
        return TermField(field, definition)
    return VectorField(field) if field.type == "VECTOR" else NumberField(field)
