"""Vector segments against an exact computation."""

import numpy as np
import pytest
from pyroaring import BitMap

from everwrite.server.search.indexing import vectors
from everwrite.server.search.indexing.vectors import Vectors, parse_vector
from everwrite.server.search.schema.definitions import Field
from everwrite.server.search.values import as_text
from tests.support.search import finish


def field_of(metric, data_type="FLOAT32", dimensions=8):
    return Field(
        b"v",
        b"v",
        "VECTOR",
        algorithm="HNSW",
        data_type=data_type,
        dimensions=dimensions,
        metric=metric,
        ef_construction=40,
    )


def exact(metric, points, probe):
    if metric == "L2":
        return ((points - probe) ** 2).sum(axis=1)
    return 1 - points @ probe / (np.linalg.norm(points, axis=1) * np.linalg.norm(probe) if metric == "COSINE" else 1)


def distances(index, probe, docs, found, **approximation):
    return index.distances(
        probe, docs, lambda ids, values: found.extend(zip(values, ids, strict=True)), **approximation
    )


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
def test_searches_amid_updates_and_moves(monkeypatch, metric):
    monkeypatch.setattr(vectors, "FLAT_BYTES", 300 * 32)
    monkeypatch.setattr(vectors, "GRAPH_BYTES", 1500 * 256)
    random, field = np.random.default_rng(1), field_of(metric)
    index, points, live, sizes = Vectors(field), np.ones((2000, 8), np.float32), BitMap(), []
    for changed in (2000, 300, 1500):
        for doc in random.permutation(2000)[:changed].tolist():
            points[doc], stays = random.normal(size=8), random.random() < 0.9
            index.put(doc, parse_vector(field, points[doc].tobytes()) if stays else None)
            (live.add if stays else live.discard)(doc)
        found, probe = [], random.normal(size=8)
        for _ in distances(index, parse_vector(field, probe.tolist()), live, found):
            for _ in range(100):
                index.optimize()
        assert sorted(doc for _, doc in found) == [*live]
        assert np.allclose([d for d, _ in found], exact(metric, points, probe)[[doc for _, doc in found]], atol=1e-4)
        while index.optimize():
            pass
        sizes.append(index.size_bytes)
        for docs in (live, live - live[::4], live[::100]):
            hits = 0
            for probe in random.normal(size=(20, 8)):
                finish(distances(index, parse_vector(field, probe.tolist()), docs, found := [], k=5, ef=24))
                assert len(found) < 1000, "no graph was used"
                assert all(doc in docs for _, doc in found)
                hits += len(
                    {doc for _, doc in sorted(found)[:5]} & {*sorted(docs, key=exact(metric, points, probe).item)[:5]}
                )
            assert hits >= 95
    assert max(sizes) < 1.5 * sizes[0]
    index.put(live.min(), parse_vector(field, points[live.min()].tobytes()))
    assert index.backlog == 0


@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
@pytest.mark.parametrize("dimensions", [1, 15, 16, 37, 1030])
def test_a_scan_is_exact_for_any_length(metric, dimensions):
    field, points = field_of(metric, dimensions=dimensions), np.random.default_rng(1).normal(size=(9, dimensions))
    index = Vectors(field)
    for doc, point in enumerate(points):
        index.put(doc, parse_vector(field, point.tolist()))
    for docs in [*range(9)], [0], [0, 3, 8]:
        finish(distances(index, parse_vector(field, points[0].tolist()), BitMap(docs), found := []))
        assert [doc for _, doc in found] == docs
        assert np.allclose([value for value, _ in found], exact(metric, points, points[0])[docs], atol=1e-4)
        assert metric == "IP" or found[0][0] == 0


def test_a_distance_has_twelve_significant_digits():
    for number in 0.1, 1 / 3, -2.5e-7, 1e19, 123456789012.5, 1.5e300, 5e-324, np.inf, -np.inf, np.nan:
        assert as_text(number) == b"%.12g" % number
    assert as_text([-0.0, -17.0, 8e18]) == [b"0", b"-17", b"8" + b"0" * 18]


@pytest.mark.parametrize(
    ("data_type", "packed"),
    [
        ("FLOAT64", "000000000000f03f0000000000000840"), ("FLOAT16", "003c0042"), ("BFLOAT16", "803f4040"),
        ("INT8", "0103"), ("UINT8", "0103"),
    ],
)  # fmt: skip
def test_each_type_is_decoded(data_type, packed):
    assert parse_vector(field_of("L2", data_type, 2), bytes.fromhex(packed)).tolist() == [1, 3]
