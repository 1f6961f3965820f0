"""Vector segments against an exact computation."""

import numpy as np
import pytest
from pyroaring import BitMap

from everwrite.server.search.indexing import vectors
from everwrite.server.search.indexing.vectors import Vectors, parse_vector
from everwrite.server.search.schema.definitions import Field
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


@pytest.mark.parametrize(
    ("data_type", "packed"),
    [
        ("FLOAT64", "000000000000f03f0000000000000840"), ("FLOAT16", "003c0042"), ("BFLOAT16", "803f4040"),
        ("INT8", "0103"), ("UINT8", "0103"),
    ],
)  # fmt: skip
def test_each_type_is_decoded(data_type, packed):
    assert parse_vector(field_of("L2", data_type, 2), bytes.fromhex(packed)).tolist() == [1, 3]
