"""What a query waits for: other regions' backlogs, first builds, and indexes that are created again."""

from contextlib import suppress

import pytest

from everwrite.bindings import access
from everwrite.server.commands.handlers.index_catalog import index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.indexing import documents, indexer, indexes, source
from tests.server.search.test_indexing import fill
from tests.support.search import Searcher, keys_in
from tests.support.stores import open_store, send_changes

REMOTE, NEIGHBOUR = 2, 3


def send_states(sender, receiver):
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply_batch(batch)


@pytest.fixture
def remote(searcher):
    """Another region, whose clock makes its writes a minute old."""
    searcher.create("SCHEMA g TAG n NUMERIC")
    searcher.indexes.foreign_stores = frozenset({REMOTE})
    with open_store(REMOTE, now_ms=searcher.store.wall_ms() - 60_000) as store:
        Searcher(store).hset("old", g="x", n=0)
        send_changes(store, searcher.store)
        assert searcher.keys() == ["old"]
        yield Searcher(store)


@pytest.mark.parametrize("send", [send_changes, send_states])
@pytest.mark.parametrize("overflows", [False, True])
def test_a_query_misses_no_document_of_a_backlog(searcher, remote, monkeypatch, send, overflows):
    if overflows:
        monkeypatch.setattr(indexer, "QUEUE_BYTES_MAX", 10_000)
    fill(remote, 600)
    remote.hset("old", g="changed")
    send(remote.store, searcher.store)
    with open_store(NEIGHBOUR, now_ms=searcher.store.wall_ms() - 60_000) as neighbour:
        Searcher(neighbour).hset("neighbour", g="x")
        send(neighbour, searcher.store)
    searcher.hset("own", g="x")
    with pytest.raises(CommandError, match="LOADING"):
        searcher.hurried("FT.SEARCH", "i", "@g:{x}", "NOCONTENT")
    assert searcher.hurried("FT.INFO", "i")["indexing"] == 1
    assert searcher.keys("@g:{x}") == ["neighbour", "own"]
    assert len(searcher.keys()) == 603


@pytest.mark.parametrize("send", [send_changes, send_states])
def test_the_shorter_queue_is_indexed_first_and_starves_no_other(searcher, remote, send):
    def queued_after(steps):
        while searcher.indexes.read_changes():
            pass
        for _ in range(steps):
            searcher.indexes.find(0, b"i").indexer.step()
        return [searcher.indexes.queued(each) for each in (documents.LOCAL, documents.REMOTE)]

    fill(remote, 20)
    send(remote.store, searcher.store)
    fill(searcher, 7, "own")
    assert queued_after(8) == [0, 19]
    fill(searcher, 50, "bulk")
    assert queued_after(16) == [48, 5]
    assert queued_after(53) == [0, 0]

    # Replication waits for the remote queue, so that has to shrink while the local one never becomes empty.
    fill(remote, 20, "later")
    send(remote.store, searcher.store)
    for number in range(5):
        fill(searcher, 8, f"steady{number}:")
        assert queued_after(8) == [number + 1, 19 - number]


@pytest.mark.parametrize("send", [send_changes, send_states])
def test_a_query_overtakes_a_backlog_that_arrives_between_its_steps(searcher, remote, monkeypatch, send):
    monkeypatch.setattr(indexes, "CHANGES_PER_STEP", 4)
    searcher.hset("own", g="x")
    query, steps = searcher.steps("FT.SEARCH", "i", "@g:{x}"), 0
    with suppress(StopIteration):
        while steps < 200:
            fill(remote, 10, f"{steps}:")
            send(remote.store, searcher.store)
            next(query)
            searcher.now, steps = searcher.now + 0.015, steps + 1
    assert steps < 200


@pytest.mark.parametrize("overflows", [False, True])
@pytest.mark.parametrize("is_slow", [False, True])
def test_the_listing_for_deletion_includes_a_backlog(searcher, remote, monkeypatch, overflows, is_slow):
    """FT.DROPINDEX DD of every release sends no user, and takes a short page for the last one."""
    if overflows:
        monkeypatch.setattr(indexer, "QUEUE_BYTES_MAX", 10_000)
    fill(remote, 600)
    send_changes(remote.store, searcher.store)
    run = searcher.hurried if is_slow else searcher.run
    reply = run("FT.SEARCH", "i", "*", "NOCONTENT", "LIMIT", 0, 2000, user=None)
    assert (len(keys_in(reply)), reply["warning"]) == (601, [])


def test_the_listing_for_deletion_does_not_scan_for_queued_keys(searcher, remote, monkeypatch):
    fill(remote, 600)
    send_changes(remote.store, searcher.store)
    searcher.hset("old", n="rejected")
    while searcher.indexes.read_changes():
        pass
    monkeypatch.setattr(source.Source, "page", lambda *_: pytest.fail("it has scanned the store"))
    assert searcher.keys(user=None) == [f"k{number:04}" for number in range(600)]


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_first_build_gives_no_partial_answer(searcher, protocol):
    fill(searcher, 600)
    searcher.indexes.is_warm = True
    searcher.create("SCHEMA g TAG")
    with pytest.raises(CommandError, match="LOADING the index 'i' is being built"):
        searcher.hurried("FT.SEARCH", "i", "*", protocol=protocol)
    searcher.settle()
    reply = searcher.hurried("FT.SEARCH", "i", "*")
    assert (reply["total_results"], reply["warning"]) == (600, [])
    fill(searcher, 600, "more")
    with pytest.raises(CommandError, match="LOADING"):
        searcher.hurried("FT.SEARCH", "i", "*")


@pytest.mark.parametrize("change", ["none", "definition", "time", "flush"])
def test_an_unchanged_definition_reuses_its_index(searcher, monkeypatch, change):
    monkeypatch.setattr(indexes, "REUSED_DOCUMENTS_MIN", 100)
    fill(searcher, 200)
    searcher.create("SCHEMA g TAG")
    searcher.keys()
    before = searcher.indexes.find(0, b"i").indexer
    searcher.create("")
    with pytest.raises(CommandError, match="No such index"):
        searcher.keys()
    for number in range(200 if change == "flush" else 1):
        access.delete(searcher.store, b"k%04d" % number)
    searcher.now += indexes.REUSE_SECONDS if change == "time" else 0
    searcher.indexes.read_changes()
    searcher.indexes.review()
    searcher.create("SCHEMA n TAG" if change == "definition" else "SCHEMA g TAG")
    assert (searcher.indexes.find(0, b"i").indexer is before) == (change == "none")
    assert len(searcher.keys()) == (0 if change == "flush" else 199)


def test_a_dropped_index_gives_way_to_the_others(searcher, monkeypatch):
    monkeypatch.setattr(indexes, "REUSED_DOCUMENTS_MIN", 100)
    searcher = Searcher(searcher.store, bytes_max=200_000)
    fill(searcher, 300)
    for schema in ("SCHEMA g TAG", "SCHEMA n TAG"):
        searcher.create(schema)
        searcher.indexes.follow(index_records(searcher.store))
        kept = len(searcher.indexes.dropped)
        assert len(searcher.keys()) == 300
    assert (kept, searcher.indexes.dropped) == (1, {})
