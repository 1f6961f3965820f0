"""The vectors of one field, as float32 in segments of bounded size.

A new vector enters a flat segment, where it is searched exactly. For HNSW, background steps move vectors into graphs,
so no write or query waits for one. Faiss cannot delete from a graph: one with many deleted vectors is moved too.
"""

import importlib
import math
from collections.abc import Callable
from typing import Any, Final

import numpy as np
from pyroaring import BitMap

from everwrite.server.search.indexing.columns import DOCS_PER_STEP, Array, Column, bitmap_of, ids_in, slices_of
from everwrite.server.search.schema.definitions import EF_MAX, Field
from everwrite.server.search.steps import Records, Steps

__all__ = ["Vectors", "parse_vector"]

faiss: Any = importlib.import_module("faiss")  # its stubs lack the distance kernels

FLAT_BYTES: Final = 16 << 20
# Faiss copies a graph's vectors when it grows, in one step.
GRAPH_BYTES: Final = 96 << 20
# Fewer vectors are scanned faster than a graph is searched.
GRAPH_VECTORS_MIN: Final = 1024
DELETED_PART_MAX: Final = 1 / 3
# With fewer deleted vectors, giving up a graph does not free enough to be worth building it again.
SHED_PART_MIN: Final = 1 / 50
_RECORD_BYTES: Final = 1 << 20
# About how many distances a graph search computes for each unit of `ef`.
VISITS_PER_EF: Final = 16
_DTYPES: Final = {"FLOAT32": "<f4", "FLOAT64": "<f8", "FLOAT16": "<f2", "BFLOAT16": "<u2", "INT8": "i1", "UINT8": "u1"}
_SQUARED_NORM_MAX: Final = 1e37
# Rounding in float32 makes a unit vector's cosine distance from itself up to about this large.
_ROUNDING: Final = 5e-7


def parse_vector(field: Field, value: bytes | list[Any]) -> Array:
    """A packed vector or a JSON array, as float32; for COSINE of unit length. Raises ValueError."""
    vector: Array
    if isinstance(value, bytes):
        dtype = np.dtype(_DTYPES[field.data_type])
        if len(value) != (size := field.dimensions * dtype.itemsize):
            raise ValueError(f"the vector has {len(value)} bytes, and the index expects {size}")
        vector = np.frombuffer(value, dtype)
        if field.data_type == "BFLOAT16":
            vector = (vector.astype(np.uint32) << 16).view(np.float32)
    elif len(value) == field.dimensions and set(map(type, value)) <= {int, float}:
        vector = np.array(value, np.float64)
    else:
        raise ValueError(f"the vector is not an array of {field.dimensions} numbers")
    if vector.dtype != np.float32:
        with np.errstate(all="ignore"):
            vector = vector.astype(np.float32)
    squared = faiss.fvec_norm_L2sqr(faiss.swig_ptr(vector), len(vector))
    if not squared < _SQUARED_NORM_MAX:
        raise ValueError("the vector has a component that is NaN, infinite or too large")
    return vector * (1 / math.sqrt(squared)) if squared and field.metric == "COSINE" else vector


class _Flat:
    """Vectors in the first rows of a matrix. `owners` has the document of each row."""

    def __init__(self, field: Field, capacity: int) -> None:
        self.docs, self.owners, self.count, self.capacity = BitMap(), Column(np.uint32), 0, capacity
        self._matrix = np.empty((1, field.dimensions), np.float32)

    @property
    def rows(self) -> Array:
        return self._matrix[: self.count]

    @property
    def size_bytes(self) -> int:
        return self._matrix.nbytes + self.owners.values.nbytes

    def append(self, vector: Array) -> None:
        if self.count == len(self._matrix):
            self._resize(self.count + 1)
        self._matrix[self.count] = vector

    def extend(self, ids: Array, vectors: Array, coming: int) -> None:
        """Also makes room for the vectors that are `coming` later, since growing copies the matrix."""
        if (end := self.count + len(ids)) > len(self._matrix):
            self._resize(end + coming)
        self.owners[end - 1] = 0
        self._matrix[self.count : end], self.owners.values[self.count : end] = vectors, ids
        self.docs |= bitmap_of(ids)
        self.count = end

    def vacate(self, row: int, rows_of_docs: Column) -> None:
        self.count -= 1
        self._matrix[row] = self._matrix[self.count]
        self._matrix[self.count] = 0
        self.owners[row] = moved = int(self.owners.values[self.count])
        rows_of_docs[moved] = row
        if 0 < 3 * self.count < 2 * len(self._matrix):
            self._resize(self.count)

    def _resize(self, wanted: int) -> None:
        rows = self.rows
        self._matrix = np.empty((min(wanted + wanted // 5, self.capacity), rows.shape[1]), np.float32)
        self._matrix[: self.count] = rows


class _Graph:
    """Vectors in an HNSW graph. `count` includes the deleted ones."""

    def __init__(self, field: Field) -> None:
        self.docs, self.owners, self.count = BitMap(), Column(np.int64), 0
        self._field, self._row_bytes = field, 4 * field.dimensions + 9 * field.links + 16
        self.capacity = GRAPH_BYTES // max(4 * field.dimensions, 8 * field.links, 256)
        metric = faiss.METRIC_L2 if field.metric == "L2" else faiss.METRIC_INNER_PRODUCT
        self._index = faiss.IndexHNSWFlat(field.dimensions, field.links, metric)
        self._hnsw, self._storage = self._index.hnsw, faiss.downcast_index(self._index.storage)
        self._hnsw.efConstruction = field.ef_construction

    @property
    def rows(self) -> Array:
        """A view that is valid until the next `append`."""
        flat: Array = faiss.rev_swig_ptr(self._storage.get_xb(), self.count * self._field.dimensions)
        return flat.reshape(self.count, -1)

    @property
    def size_bytes(self) -> int:
        return self.count * self._row_bytes + self.owners.values.nbytes

    def append(self, vector: Array) -> None:
        self._index.add(vector[None])

    def vacate(self, row: int, _rows_of_docs: Column) -> None:
        self.owners[row] = -1
        self._review()

    def _review(self) -> None:
        if len(self.docs) < (1 - DELETED_PART_MAX) * self.count:
            self.capacity = 0

    def export(self, docs: BitMap, step: int) -> Records:
        """Only the vectors of `docs`, since the others may have been erased. Each gives way to a neighbour's."""
        owners, hnsw = self.owners.values[: self.count].copy(), self._hnsw
        owners[~np.isin(owners, ids_in(docs), kind="table")] = -1
        levels, offsets, links = map(faiss.vector_to_array, (hnsw.levels, hnsw.offsets, hnsw.neighbors))
        yield [hnsw.entry_point, hnsw.max_level, *[each.tobytes() for each in (owners, levels, offsets)]]
        for start in range(0, len(links), _RECORD_BYTES // 4):
            yield links[start : start + _RECORD_BYTES // 4].tobytes()
        for start in range(0, self.count, step):
            rows = self.rows[start : start + step].copy()
            for at in np.flatnonzero(owners[start : start + step] < 0).tolist():
                near = links[(first := int(offsets[start + at])) : first + 2 * self._field.links]
                near = near[(near >= 0) & (owners[near] >= 0)]
                rows[at] = self.rows[near[0]] if len(near) else 0
            yield rows.tobytes()

    def restore(self, head: list[Any], records: Records) -> Steps[None]:
        """The inverse of `export`, whose first record is `head`."""
        hnsw = self._hnsw
        owners, levels = np.frombuffer(head[2], np.int64), np.frombuffer(head[3], np.int32)
        offsets = np.frombuffer(head[4], np.uint64)
        links, filled = np.empty(int(offsets[-1]), np.int32), 0
        while filled < len(links):
            some = np.frombuffer(next(records), np.int32)
            links[filled : (filled := filled + len(some))] = some
            yield None
        for array, vector in ((levels, hnsw.levels), (offsets, hnsw.offsets), (links, hnsw.neighbors)):
            faiss.copy_array_to_vector(array, vector)
        hnsw.entry_point, hnsw.max_level = head[:2]
        self._storage.codes.resize(len(owners) * 4 * self._field.dimensions)
        self._index.ntotal = self._storage.ntotal = self.count = len(owners)
        filled = 0
        while filled < self.count:
            rows = np.frombuffer(next(records), np.float32).reshape(-1, self._field.dimensions)
            self.rows[filled : (filled := filled + len(rows))] = rows
            yield None
        self.owners.values = np.concatenate((owners, self.owners.values))
        self.docs = bitmap_of(owners[owners >= 0].astype(np.uint32))
        self._review()

    def search(self, vector: Array, wanted: BitMap, k: int, ef: int) -> tuple[Array, Array] | None:
        """About the `k` nearest of `wanted`, with values. None if a scan is cheaper, or too few were found."""
        sparsity = self.count / len(wanted)
        ef = math.ceil(max(ef, k if sparsity == 1 else 2 * k) * sparsity)
        if ef > EF_MAX or ef * VISITS_PER_EF > len(wanted):
            return None
        self._hnsw.efSearch = ef
        values, rows = self._index.search(vector[None], k if sparsity == 1 else ef)
        if rows[0, -1] < 0:
            return None
        docs, values = self.owners.values.take(rows[0]), values[0]
        if sparsity > 1:
            kept = [at for at, doc in enumerate(docs.tolist()) if doc >= 0 and doc in wanted][:k]
            if len(kept) < k:
                return None
            docs, values = docs[kept], values[kept]
        return docs.astype(np.uint32), values


class Vectors:
    """The vectors of `field`, by document."""

    def __init__(self, field: Field) -> None:
        faiss.omp_set_num_threads(1)  # for the calling thread
        self._field = field
        self._step = min(FLAT_BYTES // (4 * field.dimensions), DOCS_PER_STEP)
        self._record_rows = max(_RECORD_BYTES // (4 * field.dimensions), 1)
        self.segments: list[_Flat | _Graph] = []
        self._rows = Column(np.int64)

    @property
    def size_bytes(self) -> int:
        """The memory in use."""
        return self._rows.values.nbytes + sum(each.size_bytes for each in self.segments)

    @property
    def backlog(self) -> int:
        """How many vectors have yet to move into a graph."""
        return sum(len(each.docs) for each in self._sources())

    def put(self, doc: int, vector: Array | None) -> None:
        """Set or remove a document's vector. An unchanged one keeps its place in a graph."""
        for segment in self.segments:
            if doc in segment.docs:
                if vector is not None and np.array_equal(segment.rows[self._rows.values[doc]], vector):
                    return
                self._remove(segment, doc)
                break
        if vector is not None:
            self._add(_Flat, doc, vector)

    def optimize(self) -> bool:
        """Move one vector into a graph. Returns False if none has to move."""
        if not (sources := self._sources()):
            return False
        source = sources[0]
        doc = source.docs.min()
        vector = source.rows[self._rows.values[doc]].copy()
        self._remove(source, doc)
        self._add(_Graph, doc, vector)
        return True

    def shed(self) -> bool:
        """Free deleted vectors at once, by giving up a graph. Returns False if no graph has enough of them."""
        graph = max(self.segments, key=lambda each: each.count - len(each.docs), default=None)
        if graph is None or graph.count - len(graph.docs) <= SHED_PART_MIN * graph.count:
            return False
        self.segments.remove(graph)
        for some in slices_of(graph.docs, self._record_rows):
            self._extend(ids := ids_in(some), graph.rows[self._rows.values[ids]])
        return True

    def export(self, docs: BitMap) -> Records:
        """The records of `docs`, which have vectors and do not change. `optimize` must not run meanwhile."""
        graphs = [(each, docs & each.docs) for each in self.segments if isinstance(each, _Graph)]
        for graph, own in graphs:
            if own:
                docs = docs - own
                yield from graph.export(own, self._record_rows)
        yield None
        for some in slices_of(docs, self._record_rows):
            parts = [(each, ids_in(some & each.docs)) for each in self.segments if each.docs.intersect(some)]
            yield [(ids.tobytes(), each.rows[self._rows.values[ids]].tobytes()) for each, ids in parts]
        yield None

    def restore(self, records: Records, count: int) -> Steps[None]:
        """The inverse of `export`, for so many documents."""
        while (head := next(records)) is not None:
            self.segments.append(graph := _Graph(self._field))
            yield from graph.restore(head, records)
            owners = graph.owners.values[: graph.count]
            self._place(owners[rows := np.flatnonzero(owners >= 0)], rows)
            count -= len(rows)
        while (parts := next(records)) is not None:
            for ids, vectors in parts:
                matrix = np.frombuffer(vectors, np.float32).reshape(-1, self._field.dimensions)
                self._extend(np.frombuffer(ids, np.uint32), matrix, count := count - len(matrix))
            yield None

    def _extend(self, ids: Array, vectors: Array, coming: int = 0) -> None:
        while len(ids):
            segment = self._with_room(_Flat)
            assert isinstance(segment, _Flat)
            room = min(segment.capacity - segment.count, len(ids))
            self._place(ids[:room], np.arange(segment.count, segment.count + room))
            segment.extend(ids[:room], vectors[:room], coming)
            ids, vectors = ids[room:], vectors[room:]

    def _place(self, ids: Array, rows: Array) -> None:
        self._rows[int(ids.max())] = 0
        self._rows.values[ids] = rows

    def _sources(self) -> list[_Flat | _Graph]:
        if self._field.algorithm != "HNSW":
            return []
        large = sum(each.count for each in self.segments) >= GRAPH_VECTORS_MIN
        return [each for each in self.segments if (large and isinstance(each, _Flat)) or not each.capacity]

    def _with_room(self, kind: type[_Flat | _Graph]) -> _Flat | _Graph:
        for segment in reversed(self.segments):
            if type(segment) is kind and segment.count < segment.capacity:
                return segment
        self.segments.append(_Flat(self._field, self._step) if kind is _Flat else _Graph(self._field))
        return self.segments[-1]

    def _add(self, kind: type[_Flat | _Graph], doc: int, vector: Array) -> None:
        segment = self._with_room(kind)
        segment.append(vector)
        self._rows[doc], segment.owners[segment.count] = segment.count, doc
        segment.docs.add(doc)
        segment.count += 1

    def _remove(self, segment: _Flat | _Graph, doc: int) -> None:
        segment.docs.remove(doc)
        segment.vacate(int(self._rows.values[doc]), self._rows)
        if not segment.docs:
            self.segments.remove(segment)

    def distances(
        self, vector: Array, docs: BitMap, take: Callable[[Array, Array], object], k: int = 0, ef: int = 0
    ) -> Steps[None]:
        """Call `take(ids, distances)` for all `docs`, which have vectors. With `ef`, graphs give only `k` each."""
        count = len(docs)
        # Vectors can move to another segment between two steps.
        while segment := next((each for each in self.segments if each.docs.intersect(docs)), None):
            some = docs & segment.docs
            # A graph with a part of the vectors has fewer of the nearest, unless they were loaded by topic.
            own_ef = math.ceil(ef * max(math.sqrt(len(some) / count), 0.5))
            found = segment.search(vector, some, k, own_ef) if ef and isinstance(segment, _Graph) else None
            docs = docs - some
            if found is None and len(some) > self._step:
                for part in slices_of(some, self._step):
                    yield from self.distances(vector, part, take)
                continue
            ids, values = found or self._scan(segment, vector, some)
            if self._field.metric != "L2":
                np.subtract(1, values, values)
            if self._field.metric == "COSINE":
                values[values < _ROUNDING] = 0
            take(ids, values)
            yield None

    def _scan(self, segment: _Flat | _Graph, vector: Array, docs: BitMap) -> tuple[Array, Array]:
        """Like a graph's search, it gives inner products unless the metric is L2."""
        matrix, values, is_l2 = segment.rows, np.empty(len(docs), np.float32), self._field.metric == "L2"
        if len(docs) == segment.count:
            kernel = faiss.fvec_L2sqr_ny if is_l2 else faiss.fvec_inner_products_ny
            kernel(*map(faiss.swig_ptr, (values, vector, matrix)), len(vector), len(docs))
            return segment.owners.values[: segment.count].astype(np.uint32), values
        rows = self._rows.values.take(ids := ids_in(docs))
        kernel = faiss.fvec_L2sqr_by_idx if is_l2 else faiss.fvec_inner_products_by_idx
        kernel(*map(faiss.swig_ptr, (values, vector, matrix, rows)), len(vector), 1, len(ids))
        return ids, values
