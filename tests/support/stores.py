"""Embedded stores in memory, as the tests of single data types want them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import permutations
from typing import Any

from everwrite.api.database import Database, open_database
from everwrite.crdt.partitions import PartitionSet
from everwrite.crdt.ttl.expiry_bound import ONLY_HIDE
from everwrite.integrity.log_archive import Replay, read_frames
from tests.support.native import MemoryFiles
from tests.support.sampling import sized

MEMTABLE_BYTES = 1 << 20
# Values of `pack_bytes` for stores that pack, never pack, and spill after a few elements.
REPRESENTATIONS = (None, 0, 48)
# A few entries, so that most keys and collections meet a boundary.
TINY_TABLE_BYTES = 400
# For tests that can afford constant flushes and merges only in a soak.
SOAK_SIZES = sized({}, {"memtable_bytes": 1, "table_bytes": TINY_TABLE_BYTES})


def open_store(number: int, **options: Any) -> Database:
    """A fresh store with this id, without background work; `options` as for `open_database`."""
    options.setdefault("memtable_bytes", MEMTABLE_BYTES)
    options.setdefault("files", MemoryFiles())
    return open_database("/data", "os", background=False, store_id=number, **options)


def exchange(*stores: Database) -> None:
    """Let every store apply what each other one has and it hasn't."""
    for receiver, sender in permutations(stores, 2):
        for batch in sender.changes(receiver.applied):
            receiver.apply(batch)


def send_changes(sender: Database, receiver: Database) -> None:
    """Apply the sender's log in one direction."""
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)


def stream_changes(sender: Database, receiver: Database) -> int:
    """Apply the sender's own updates as a peer does, which pulls the states that it needs. Returns how many."""
    sender.commit()
    pulls = 0
    with closing(sender.open_stream(receiver.applied, {sender.store_id})) as stream:
        while (batch := stream.next_batch(100)) is not None:
            while (need := receiver.apply_batch(batch)) is not None:
                pulls += 1
                assert pulls < 1000, "the pulled state does not help"
                receiver.supply_state(need, sender.key_state(need.namespace_key))
    return pulls


def hide_ended_lifetimes(store: Database) -> None:
    """What the timer of a store does when a lifetime ends beside a longer one."""
    while store.reap_expired(1000, bound=ONLY_HIDE) >= 1000:
        pass


def collect_garbage(*stores: Database) -> None:
    """Make every update stable, and compact."""
    for _ in range(2):
        exchange(*stores)
        for store in stores:
            store.report()
    exchange(*stores)
    for store in stores:
        store.collect([each.store_id for each in stores])
        store.compact_all(keep_log=True)


def replayed(store: Database) -> Database:
    """A new store that has recovered from the whole log of `store`."""
    store.durable_vector_now()
    end, copy = store.stats()["log_durable"], open_store(200)
    Replay(copy, PartitionSet(b"\x01", 0), 0, end, end, 0).feed(read_frames(store, 0, end, 1 << 30, b"")[0])
    return copy


def join_state(sender: Database, receiver: Database, key: bytes) -> None:
    """Join the sender's whole state of a key, as read repair does."""
    receiver.join_states(sender.answer(receiver.question([key])))


def assert_join_laws[T](stores: Sequence[Database], key: bytes, read: Callable[[Database], T]) -> T:
    """Check that the key's states in three stores join to one result in any order and grouping, and return it."""
    results = []
    for first, second, third in permutations(stores):
        left, inner, right = (
            open_store(number, now_ms=first.now_ms(), pack_bytes=limit)
            for number, limit in enumerate(REPRESENTATIONS, 101)
        )
        for sender in (first, second, third, second):
            join_state(sender, left, key)
        for sender, receiver in ((second, inner), (third, inner), (first, right), (inner, right)):
            join_state(sender, receiver, key)
        results += [(db.digest(), read(db)) for db in (left, right)]
    assert all(result == results[0] for result in results)
    return results[0][1]
