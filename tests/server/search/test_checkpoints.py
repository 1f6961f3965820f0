"""An index that is restored from a checkpoint answers as a rebuilt one does, whatever has happened since."""

from types import SimpleNamespace

import numpy as np
import pytest
import trio

from everwrite.bindings import access
from everwrite.server.search.indexing import vectors
from everwrite.server.search.indexing.checkpoints import Checkpoints
from everwrite.server.search.serving import checkpointer
from tests.server.search.test_indexing import fill
from tests.support import native
from tests.support.search import Searcher, keys_in, save_checkpoint

HNSW = "SCHEMA v VECTOR HNSW 8 TYPE FLOAT32 DIM 8 DISTANCE_METRIC L2 EF_CONSTRUCTION 40"


@pytest.fixture
def files(tmp_path):
    return Checkpoints(tmp_path)


def restart(searcher, files):
    restarted = Searcher(searcher.store, checkpoints=files)
    restarted.keys()
    return restarted, restarted.indexes.find(0, b"i").indexer


def test_a_restart_reads_only_the_documents_that_have_changed(searcher, files):
    searcher.create("SCHEMA g TAG SORTABLE n NUMERIC")
    fill(searcher, 300)
    now = searcher.store.wall_ms()
    native.expire_at(searcher.store, b"k0003", now + 10)
    native.expire_at(searcher.store, b"k0004", now + 30)
    native.field_expire_at(searcher.store, b"k0005", b"g", now + 10)
    searcher.keys()

    def write_meanwhile():
        searcher.hset("k0001", g="new")
        searcher.settle()

    save_checkpoint(searcher, files, write_meanwhile)
    access.delete(searcher.store, b"k0002")
    searcher.store.set_time(now + 20)
    restarted, indexer = restart(searcher, files)
    assert indexer.updates < 10
    assert restarted.keys("@g:{tag0|tag1|tag2|tag3|tag4|tag5|new}", "SORTBY", "g") == ["k0001", "k0000", "k0004"]
    searcher.store.set_time(now + 30)
    assert restarted.run("FT.SEARCH", "i", "@n:[0 5]", "LIMIT", 0, 0)["total_results"] == 3


@pytest.mark.parametrize("damage", ["flip", "truncate", "empty", "other"])
def test_a_damaged_checkpoint_means_a_rebuild(searcher, files, damage, caplog):
    fill(searcher, 50)
    saved = []
    for schema in ("SCHEMA n TAG", "SCHEMA g TAG"):
        searcher.create(schema)
        searcher.keys()
        saved.append((path := save_checkpoint(searcher, files)).read_bytes())
    other, data = saved
    flipped = data.replace(b"tag7", b"tag8")
    path.write_bytes({"flip": flipped, "truncate": data[:-1], "empty": b"", "other": other}[damage])
    restarted, indexer = restart(searcher, files)
    assert (indexer.updates, restarted.keys("@g:{tag7}")) == (50, ["k0007"])
    assert "checkpoint is unusable" in caplog.text


@pytest.mark.slow
def test_a_graph_is_restored_without_its_deleted_vectors(searcher, files, monkeypatch):
    monkeypatch.setattr(vectors, "GRAPH_VECTORS_MIN", 10)
    points = np.random.default_rng(1).standard_normal((3100, 8), np.float32)
    searcher.create(HNSW)
    for number, point in enumerate(points):
        searcher.hset(number, v=point.tobytes())
        if number == 3000:
            searcher.keys()
            searcher.settle()
    for number in range(0, 3100, 4):
        access.delete(searcher.store, b"%d" % number)
    searcher.keys()
    data = save_checkpoint(searcher, files).read_bytes()
    assert [point.tobytes() in data for point in points[::50]] == [number % 4 > 0 for number in range(0, 3100, 50)]
    restarted, indexer = restart(searcher, files)
    assert (indexer.updates, indexer.index.vectors[b"v"].vectors.backlog) == (0, 75)
    for _ in range(2):
        hits = 0
        for probe in points[::100]:
            nearest = [str(each) for each in ((points - probe) ** 2).sum(axis=1).argsort() if each % 4][:10]
            query = "*=>[KNN 10 @v $q EF_RUNTIME 40]", "PARAMS", 2, "q", probe.tobytes(), "DIALECT", 2
            hits += len({*keys_in(restarted.run("FT.SEARCH", "i", *query))} & {*nearest})
        assert hits >= 0.97 * 310
        restarted.settle()


def test_checkpoints_give_way_to_the_store_and_to_erasures(searcher, files, monkeypatch):
    monkeypatch.setattr(checkpointer, "UNSAVED_MIN", 10)
    monkeypatch.setattr(checkpointer, "PAUSE_FACTOR", 0)
    figures = {"disk_headroom_bytes": 1 << 30, "disk_reserve_bytes": 1 << 20}
    keeper = checkpointer.Checkpointer(files, SimpleNamespace(statistics=figures.copy))

    async def reviewed():
        await keeper.review(searcher.indexes)
        return b"".join(each.read_bytes() for each in files.folder.glob("*"))

    async def main():
        searcher.create("SCHEMA g TAG")
        fill(searcher, 20)
        searcher.keys()
        assert b"tag7" in await reviewed()
        access.delete(searcher.store, b"k0007")
        assert b"tag7" in await reviewed()
        await keeper.forget()
        assert not files.folder.exists()
        assert [each in await reviewed() for each in (b"tag6", b"tag7", b"k0007")] == [True, False, False]
        figures["disk_headroom_bytes"] = 2 << 20
        assert not await reviewed()
        figures["disk_headroom_bytes"] = 1 << 30
        assert await reviewed()
        searcher.indexes.follow({})
        assert not await reviewed()

    trio.run(main)
