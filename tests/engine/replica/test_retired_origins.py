"""Key contexts and session tokens do not keep the incarnations of a store's past."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from everwrite.api.database import Database
from everwrite.server.replication.replicator.cleanup.retired_origins import RetiredOrigins
from everwrite.server.requests.sessions.causal_sessions import Sessions
from tests.support.native import MemoryFiles
from tests.support.stores import exchange, open_store

START_MS = 1_700_000_000_000
HOUR_MS = 3_600_000


def write(db: Database) -> int:
    """Write a register and a set. Returns the bytes that this stored."""
    before = db.statistics()["bytes_put"]
    db[b"register"] = b"v"
    db.set(b"set").add(b"m")
    return db.statistics()["bytes_put"] - before


def fresh_bytes() -> int:
    """What `write` stores in a new store, without the set's creation, which goes once it is stable."""
    db = open_store(3)
    db.enable_lifetime_records(False)
    return write(db)


def stabilise(*stores: Database) -> None:
    exchange(*stores)
    for store in stores:
        store.report()
    exchange(*stores)
    for store in stores:
        assert not store.collect([each.store_id for each in stores]).silent


def after_crashes(count: int, peer: Database, *, stable: bool) -> Database:
    """A store that has written in each of `count` earlier incarnations and in its current one."""
    files = MemoryFiles()
    for _ in range(count + 1):
        files = files.copy()
        db = open_store(1, files=files, now_ms=START_MS)
        write(db)
        db.commit()
        if stable:
            stabilise(db, peer)
    assert len([origin for origin in db.applied if origin >> 16 == 1]) == count + 1
    return db


def session_positions(db: Database) -> dict[int, int]:
    unused: Any = SimpleNamespace(servers={})
    retired = RetiredOrigins(db)
    sessions = Sessions(db, unused, unused, retired=lambda: retired.vector)
    return sessions.seen({}, [b"register"])


def test_stable_incarnations_leave_nothing_in_hot_keys_or_tokens() -> None:
    peer = open_store(2, now_ms=START_MS)
    db = after_crashes(10, peer, stable=True)
    assert write(db) == fresh_bytes()
    retired = RetiredOrigins(db)
    assert not retired.review(db), "the report that claims the earlier incarnations is not yet stable"
    stabilise(db, peer)
    assert retired.review(db)
    assert session_positions(db).keys() == {db.origin, peer.origin}
    exchange(db, peer)
    peer.set(b"set").discard(b"m")
    peer[b"register"] = b"w"
    exchange(db, peer)
    assert (db[b"register"], list(db.set(b"set"))) == (b"w", [])
    assert db.verify().ok


def test_incarnations_stay_until_every_member_has_them() -> None:
    db = after_crashes(10, open_store(2), stable=False)
    assert write(db) > fresh_bytes() + 10 * 2 * 16
    assert session_positions(db).keys() == db.applied.keys()


def test_a_replaced_store_leaves_hot_keys_after_an_hour() -> None:
    db, replaced = open_store(1, now_ms=START_MS), open_store(2, now_ms=START_MS)
    write(replaced)
    stabilise(db, replaced)
    write(db)
    fresh = fresh_bytes()
    assert write(db) > fresh
    db.set_time(START_MS + 2 * HOUR_MS)
    write(db)
    assert write(db) == fresh
    assert list(db.set(b"set")) == [b"m"]
