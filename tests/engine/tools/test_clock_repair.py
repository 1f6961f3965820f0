"""Stores that were written under a clock eight hours ahead keep their data and replicate after the repair."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, permutations
from pathlib import Path
from random import Random
from typing import Any

import pytest

from everwrite.api.database import Database, open_database
from everwrite.bindings import access
from everwrite.crdt.clock import physical_ms
from everwrite.crdt.stability import decode_report, report_name
from everwrite.errors import ClockDriftError, ConfigError, LockedError, StorageError
from everwrite.tools.clock_repair import repair_clock, repair_stores
from tests.reference.workload import make_request
from tests.simulation.harness.engine_store import EngineStore
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import exchange, open_store, send_changes

NOW_MS = 1_700_000_000_000
HOURS_MS = 8 * 3_600_000
LATER_MS = NOW_MS + 2000  # the repair's timestamps are in the past


def reopened(store: Database, now_ms: int = NOW_MS) -> Database:
    store.close()
    return open_store(store.store_id, files=store.files, now_ms=now_ms)


def repaired(*stores: Database, **options: Any) -> list[Database]:
    stores = tuple(map(reopened, stores))
    repair_stores(stores, **options)
    return [reopened(store, LATER_MS) for store in stores]


def write_every_type(store: Database, tag: bytes) -> None:
    store[b"string"] = tag
    store[b"only " + tag] = tag
    store.counter(b"counter").increment(5)
    store.set(b"set").add(tag, b"both")
    store.map(b"map").set({tag: tag})
    store.map(b"map").increment(b"count", 2)
    store.multi(b"multi").set(tag)
    store.flag(b"flag " + tag).enable()
    store.max(b"max").update(len(tag))
    store.min(b"min").update(-len(tag))
    store.hyperloglog(b"sketch").add(tag)
    store.sorted_set(b"board").increment(b"ann", 1.5)
    store.sorted_set(b"board").add(tag, len(tag))
    for key in (b"stock", b"stock " + tag):
        store.bounded_counter(key).increment(10)
        store.bounded_counter(key).decrement(3)
    items = store.sequence(b"list")
    items.extend([tag + b"1", tag + b"2"])
    items.appendleft(tag + b"0")
    items.appendleft(tag + b"00")
    items.insert(3, tag + b"between")
    document = store.json(b"document")
    document.set("$", {"count": 0, "items": [0]}, condition="absent")
    document.increment("$.count")
    document.append("$.items", {"nested": [], "run": [*range(64)]})
    document.increment("$..run[1]")
    document.insert("$.items[-1].nested", 0, tag.decode())
    document.insert("$.items", 1, tag.decode())
    document.set(f"$['{tag.decode()}']", True)


def contents(store: Database) -> dict[bytes, object]:
    """What every key shows, without positions, which hold timestamps."""
    reader, shown = EngineStore(store), dict[bytes, object]()
    for key, _ in access.keys(store, b"", 1000):
        kind = store.kind(key)
        if kind == "json":
            shown[key] = kind, repr(store.json(key).get())
        elif kind != "none":
            shown[key] = kind, list(store.sequence(key)) if kind == "sequence" else reader.reading(key)
    return shown


def assert_converged(*stores: Database) -> None:
    exchange(*stores)
    for store in stores:
        assert store.verify().damages == []
        assert store.stats()["clock_ahead_ms"] == 0
        assert store.digest() == stores[0].digest()
        assert contents(store) == contents(stores[0])


@pytest.mark.parametrize("stored", ["in the log", "in tables", "collected"])
def test_every_type_is_kept_and_replicates(stored: str) -> None:
    store, peer = open_store(1, now_ms=NOW_MS), open_store(2, now_ms=NOW_MS)
    write_every_type(store, b"before")
    exchange(store, peer)
    store.set_time(NOW_MS + HOURS_MS)
    write_every_type(store, b"in the future")
    del store[b"only before"]
    store.set(b"set").discard(b"before")
    store.set_time(NOW_MS)
    write_every_type(store, b"after the correction")
    if stored == "collected":
        store.collect()
    if stored != "in the log":
        store.compact()
    with pytest.raises(ClockDriftError):
        exchange(store, peer)
    before, origin = contents(store), store.origin

    (store,) = repaired(store)
    assert contents(store) == before
    assert store.origin == origin + 1
    peer.set_time(LATER_MS)
    assert_converged(store, peer)
    assert contents(peer) == before

    assert store.bounded_counter(b"stock in the future").reclaim() == 7
    write_every_type(store, b"repaired")
    write_every_type(peer, b"peer")
    assert_converged(store, peer)
    assert peer.counter(b"counter").value == 25
    document = peer.json(b"document").get()
    assert (document["count"], {*[*document][-2:]}) == (5, {"repaired", "peer"})
    assert {each["nested"][0] for each in document["items"][-2:]} == {"repaired", "peer"}


def test_concurrent_updates_of_a_peer_merge_exactly() -> None:
    store, peer = open_store(1, now_ms=NOW_MS), open_store(2, now_ms=NOW_MS)
    store.counter(b"counter").increment(1)
    store.set(b"set").add(b"old")
    exchange(store, peer)
    store.set_time(NOW_MS + HOURS_MS)
    store.counter(b"counter").increment(10)
    store.set(b"set").add(b"mine")
    peer.counter(b"counter").increment(100)
    peer.set(b"set").discard(b"old")
    (store,) = repaired(store)
    peer.set_time(LATER_MS)
    assert_converged(store, peer)
    assert peer.counter(b"counter").value == 111
    assert set(peer.set(b"set")) == {b"mine"}


@pytest.mark.parametrize("seed", seeds(300, 6))
def test_random_histories_of_stores_that_were_ahead_together(seed: int) -> None:
    random, keys = Random(seed), (b"a", b"b", b"c", b"d")
    stores = [open_store(number, now_ms=NOW_MS) for number in (1, 3, 5)]

    def write(writers: list[Database], times: Iterator[int]) -> None:
        for now_ms, _ in zip(times, range(80), strict=False):
            for store in writers:
                store.set_time(now_ms)
            writer, key = EngineStore(random.choice(writers), keeps_records=True), random.choice(keys)
            shown = writer.reading(key)
            request = make_request(random, key, now_ms, shown and shown[0])
            if not request.deadline_ms:
                writer.execute(request)
            if random.random() < 0.2:
                sender, receiver = random.choice(list(permutations(writers, 2)))
                for batch in sender.changes(receiver.applied):
                    receiver.apply(batch)

    write(stores, count(NOW_MS - 1000, 3))
    write(stores[:2], count(NOW_MS + HOURS_MS, random.choice((0, 1, 300))))
    before = [contents(store) for store in stores[:2]]
    stores[:2] = repaired(*stores[:2])
    assert [contents(store) for store in stores[:2]] == before
    write(stores, count(LATER_MS))
    assert_converged(*stores)


@pytest.mark.parametrize("keep_expiry", [False, True])
def test_ttls_from_the_wrong_clock_restart_and_others_stay(keep_expiry: bool) -> None:
    store = open_store(1, now_ms=NOW_MS)
    store.put(b"before", b"1", ttl=3600)
    store.set_time(NOW_MS + HOURS_MS)
    store.put(b"lock", b"1", ttl=2.5)
    store.set(b"same millisecond").add(b"1")
    store.expire(b"same millisecond", 60)
    store[b"before"], store[b"for ever"] = b"2", b"1"
    store.expire(b"before", 3600)
    store.set_time(NOW_MS - 123)
    store.put(b"short", b"1", ttl=60.123)
    store.put(b"long", b"1", ttl=86_400)
    (store,) = repaired(store, keep_expiry=keep_expiry)
    store.set_time(NOW_MS)
    extra = HOURS_MS / 1000 if keep_expiry else 0
    assert {key: store.ttl(key) for key in contents(store)} == {
        b"lock": 2.5 + extra,
        b"same millisecond": 60 + extra,
        b"before": 3600 + extra,
        b"for ever": None,
        b"short": 60,
        b"long": 86_399.877,
    }


def test_reports_name_the_new_timestamps() -> None:
    store = open_store(1, now_ms=NOW_MS + HOURS_MS)
    store[b"key"] = b"1"
    written = store.origin
    store.report()
    store.system_set(b"not msgpack", b"\xc1")
    (store,) = repaired(store)
    assert decode_report(store.system_get(report_name(1)) or b"") == {written: store.why(b"key")["context"][written]}
    assert store.system_get(b"not msgpack") == b"\xc1"


def test_a_clock_bound_that_is_ahead_without_any_write_is_lowered() -> None:
    files = MemoryFiles()
    store = open_store(1, files=files, now_ms=NOW_MS + HOURS_MS)
    files.crash("all")
    store = open_store(1, files=files, now_ms=NOW_MS)
    assert store.stats()["clock_ahead_ms"] == HOURS_MS
    (store,) = repaired(store)
    store[b"key"] = b"1"
    assert physical_ms(store.last_timestamp) == LATER_MS


def test_future_timestamps_of_a_store_that_is_not_named_are_refused() -> None:
    store, other = open_store(1, now_ms=NOW_MS + HOURS_MS), open_store(0xABC, now_ms=NOW_MS + HOURS_MS)
    other[b"key"] = b"1"
    exchange(store, other)
    store = reopened(store)
    with pytest.raises(ConfigError, match=r"other stores \(000000000abc\).*clock is behind"):
        repair_stores([store])
    (store,) = repaired(store, force=True)
    assert (store[b"key"], store.stats()["clock_ahead_ms"]) == (b"1", 0)


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_an_interrupted_repair_loses_nothing_and_can_be_repeated(operation: Any) -> None:
    for skip in count():
        files = MemoryFiles()
        store = open_store(1, files=files, now_ms=NOW_MS + HOURS_MS)
        write_every_type(store, b"future")
        before = contents(store)
        store = reopened(store)
        files.fail(operation, skip=skip)
        try:
            repair_stores([store])
        except StorageError:
            files.heal()
            files.crash(Random(skip))
        else:
            break
        (store,) = repaired(open_store(1, files=files, now_ms=NOW_MS))
        assert contents(store) == before
        assert_converged(store, open_store(2, now_ms=LATER_MS))
    assert skip > 2


def test_repair_of_a_directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "data"
    with open_database(path) as store:
        store.set_time(store.now_ms() + HOURS_MS)
        store[b"key"] = b"1"
        with pytest.raises(LockedError):
            repair_clock(path)
    for dry_run in (True, False):
        (found,) = repair_clock(path, dry_run=dry_run, max_clock_drift_ms=50)
        assert found.keys == 1
        assert HOURS_MS - 60_000 < found.ahead_ms <= HOURS_MS
    assert "everwrite repair-clock" in caplog.text
    assert repair_clock(path)[0].ahead_ms == 0
    with open_database(path) as store, open_database(tmp_path / "peer") as peer:
        exchange(store, peer)
        assert peer[b"key"] == b"1"
    with pytest.raises(StorageError, match="no store here"):
        repair_clock(tmp_path / "missing")


def test_field_ttls_from_the_wrong_clock_restart() -> None:
    store = open_store(1, now_ms=NOW_MS + HOURS_MS)
    native.increment_float(store, b"map", b"field", b"1.5")
    native.field_expire_at(store, b"map", b"field", NOW_MS + HOURS_MS + 60_000)
    (store,) = repaired(store)
    assert store.map(b"map")[b"field"] == b"1.5"
    assert native.field_deadline(store, b"map", b"field") == pytest.approx(NOW_MS + 60_000, abs=2000, rel=0)
    assert store.verify().ok


def unseen_by_a_delete(*, delete_at_ms: int) -> tuple[Database, Database]:
    """A store, and a peer whose earlier member and one-day TTL the store's delete has not seen."""
    store, peer = open_store(1, now_ms=NOW_MS - 10), open_store(2, now_ms=NOW_MS - 10)
    store[b"met"] = peer[b"met"] = b""
    exchange(store, peer)
    peer.set(b"k").add(b"survivor")
    peer.expire(b"k", 86_400)
    store.set_time(delete_at_ms)
    store.set(b"k").add(b"deleted")
    del store[b"k"]
    send_changes(peer, store)
    return store, peer


def test_a_ttl_that_a_future_delete_has_missed_keeps_its_time() -> None:
    store, peer = unseen_by_a_delete(delete_at_ms=NOW_MS + HOURS_MS)
    (store,) = repaired(store)
    peer.set_time(LATER_MS)
    assert store.why(b"k")["expires_at_ms"] == NOW_MS - 10 + 86_400_000
    assert_converged(store, peer)
    assert peer.why(b"k")["expires_at_ms"] == NOW_MS - 10 + 86_400_000


def test_a_ttl_that_a_delete_has_missed_converges_after_a_future_write() -> None:
    store, peer = unseen_by_a_delete(delete_at_ms=NOW_MS)
    exchange(store, peer)
    store.set_time(NOW_MS + HOURS_MS)
    store.set(b"k").add(b"future")
    (store,) = repaired(store)
    peer.set_time(LATER_MS)
    assert_converged(store, peer)


def test_a_future_write_after_a_delete_does_not_get_the_ttl_that_it_has_missed() -> None:
    store, peer, third = (open_store(number, now_ms=NOW_MS - 10) for number in (1, 2, 3))
    store[b"met"] = peer[b"met"] = b""
    exchange(store, peer, third)
    peer.set(b"k").add(b"survivor")
    peer.expire(b"k", 1)
    store.set_time(NOW_MS)
    store.set(b"k").add(b"deleted")
    del store[b"k"]
    send_changes(store, third)
    send_changes(peer, third)
    store.set_time(NOW_MS + HOURS_MS)
    store.set(b"k").add(b"new")
    (store,) = repaired(store)
    third.set_time(LATER_MS)
    send_changes(store, third)
    assert b"new" in third.set(b"k")
    assert third.ttl(b"k") is None


def test_a_renewal_restores_a_lifetime_that_was_sealed_under_the_wrong_clock():
    store, peer = open_store(1, now_ms=NOW_MS - 50_000), open_store(2, now_ms=NOW_MS - 50_000)
    peer[b"met"] = b""
    exchange(store, peer)
    for number in range(8):
        store.set_time(NOW_MS - 50_000 + 2000 * number + HOURS_MS * (number > 2))
        store.map(b"k")[b"field"] = b"%d" % number
        store.map(b"k").increment(b"hits %d" % number, 1)
        store.expire(b"k", 1)
        if number == 2:
            peer.set_time(store.wall_ms())
            send_changes(store, peer)
            peer.persist(b"k")
    (store,) = repaired(store)
    peer.set_time(LATER_MS)
    exchange(store, peer)
    assert_converged(store, peer)
    store.set_time(LATER_MS + 5000)
    store.reap_expired()
    assert dict(store.map(b"k")) == {b"field": b"2", b"hits 2": b"1"}


@pytest.mark.parametrize("ends_ahead", [False, True])
def test_a_large_ended_lifetime_can_still_be_extended(ends_ahead: bool) -> None:
    store, peer = open_store(1, now_ms=NOW_MS - 5000), open_store(2, now_ms=NOW_MS - 5000)
    members = {b"%0200d" % number for number in range(40)}
    store.set(b"k").add(*members)
    store.expire(b"k", 1)
    peer[b"met"] = b""
    exchange(store, peer)
    peer.persist(b"k")
    store.set_time(NOW_MS + HOURS_MS * ends_ahead)
    store.set(b"k").add(b"new")
    store.set_time(NOW_MS + HOURS_MS)
    store.set(b"k").add(b"future")
    (store,) = repaired(store)
    peer.set_time(LATER_MS)
    exchange(store, peer)
    assert_converged(store, peer)
    assert set(store.set(b"k")) == members | {b"new", b"future"}
