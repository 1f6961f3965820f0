"""Writers that outrun indexing are slowed, so that queries need not wait long."""

import math
from contextlib import ExitStack

import pytest

from everwrite.server.search.indexing import indexes
from everwrite.server.search.indexing.documents import LOCAL
from everwrite.server.search.serving.backpressure import LAG_SECONDS_MAX, WRITE_SECONDS_MAX, Backpressure
from tests.support.search import Searcher
from tests.support.serving import request, ticking
from tests.support.stores import open_store

SLICE_SECONDS, TICKS_PER_SLICE, WRITE_SECONDS = 0.02, 3, 3e-6


def turns(backpressure, key_seconds, count, *, queued=0, writes_max=1 << 30):
    """Alternate ticks and slices of indexing. Yields the writes of each turn, and the lag in seconds."""
    total = 0
    for _ in range(count):
        per_tick = max(1, int((backpressure.write_seconds or WRITE_SECONDS_MAX) / WRITE_SECONDS))
        written = min(TICKS_PER_SLICE * per_tick, writes_max)
        indexed = min(queued + written, int(SLICE_SECONDS / key_seconds))
        queued += written - indexed
        total += written
        backpressure.update(queued, total, indexed, indexed * key_seconds)
        yield written, queued * key_seconds


@pytest.mark.parametrize("key_seconds", [2e-5, 2e-4, 2e-3])
def test_saturating_writers_get_the_rate_of_indexing_and_leave_a_short_lag(key_seconds):
    writes, lags = zip(*list(turns(Backpressure(), key_seconds, 2000))[1000:], strict=True)
    assert max(lags) < 2 * LAG_SECONDS_MAX
    assert sum(writes) == pytest.approx(len(writes) * SLICE_SECONDS / key_seconds, rel=0.05)


def test_a_long_queue_does_not_limit_slow_writers():
    backpressure = Backpressure()
    *_, (_, lag) = turns(backpressure, 2e-5, 20, queued=1_000_000, writes_max=50)
    assert lag > 10
    assert backpressure.write_seconds == 0


def test_the_limit_ends_with_the_queue():
    backpressure = Backpressure()
    list(turns(backpressure, 2e-3, 5))
    assert backpressure.write_seconds > 0
    backpressure.update(0, 0, 0, 0.0)
    assert backpressure.write_seconds == 0


def test_documents_that_take_several_slices_do_not_limit_idle_writers():
    backpressure = Backpressure()
    for number in range(200):
        backpressure.update(100 - number // 5, 100, number % 5 == 4, SLICE_SECONDS)
    assert backpressure.write_seconds == 0


def counts(searcher):
    while searcher.indexes.read_changes():
        pass
    queued = searcher.indexes.queued(LOCAL)
    searcher.indexes.update(math.inf)
    return queued, searcher.indexes.keys_written, searcher.indexes.keys_indexed


def test_only_own_writes_to_defined_indexes_count(searcher, monkeypatch):
    monkeypatch.setattr(indexes, "REUSED_DOCUMENTS_MIN", 1)
    searcher.create("SCHEMA g TAG")
    assert searcher.keys() == []
    for key in "aab":
        searcher.hset(key, g=1)
    assert counts(searcher) == (2, 2, 2), "neither steps nor repeated keys"

    with open_store(2, now_ms=searcher.store.wall_ms()) as neighbour:
        Searcher(neighbour).hset("c", g=1)
        for batch in neighbour.changes(searcher.store.applied):
            searcher.store.apply(batch)
    assert counts(searcher) == (1, 2, 3)

    searcher.indexes.follow({})
    assert searcher.indexes.dropped
    searcher.hset("d", g=1)
    assert counts(searcher) == (0, 2, 3)


def test_a_read_does_not_wait_behind_limited_writers(tmp_path):
    with ticking(tmp_path) as host, ExitStack() as stack:
        reader, *writers = (stack.enter_context(host.connect()) for _ in range(11))
        host.frontend.limit_writes(2e-9)
        for writer in writers:
            writer.send(request("INCR", "n") * 20)
        for _ in range(20):
            host.frontend.tick()
        reader.send(request("GET", "n") + request("PING") + request("INCR", "other"))
        for _ in range(3):  # a tick that the scheduler interrupts has no time left
            host.frontend.tick()
        assert len(reader.arrived()) == 2
        assert all(writer.arrived() for writer in writers), "writers take turns"


def test_a_limited_tick_runs_one_write_but_many_reads(tmp_path):
    with ticking(tmp_path) as host, host.connect() as client:

        def replies_per_tick(*words):
            client.send(request(*words) * 30)
            counts = []
            while sum(counts) < 30:
                host.frontend.tick()
                counts.append(len(client.arrived()))
            return max(counts)

        host.frontend.limit_writes(2e-9)
        assert replies_per_tick("INCR", "n") == 1
        assert replies_per_tick("GET", "n") > 1
        host.frontend.limit_writes(0)
        assert replies_per_tick("INCR", "n") > 1
        assert host.store[b"n"] == b"60"
