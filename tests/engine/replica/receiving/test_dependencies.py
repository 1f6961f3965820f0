"""What a store must apply before a change or a state: `apply_in_order` and `transaction_positions`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from everwrite.api.database import Database, open_database
from everwrite.crdt.need import Dependency
from everwrite.errors import ProtocolError
from everwrite.replica.repair.read_repair import question_about
from tests.support.native import MemoryFiles

Write = Callable[[Database], object]


@pytest.fixture
def stores() -> Iterator[list[Database]]:
    with ExitStack() as stack:
        yield [stack.enter_context(open_database("/data", files=MemoryFiles(), background=False)) for _ in range(3)]


def own_log(store: Database) -> bytes:
    batch = store.open_stream({}, [store.store_id]).next_batch(1000, 1 << 30)
    assert batch is not None
    return batch


def states(store: Database, key: bytes) -> list[bytes]:
    return store.answer(question_about(key, {}))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (lambda db: db.put(b"k", b"1"), lambda db: db.put(b"k", b"2")),
        (lambda db: db.put(b"k", b"1"), lambda db: db.pop(b"k")),
        (lambda db: db.counter(b"k").increment(), lambda db: db.put(b"k", b"2")),
        (lambda db: db.set(b"k").add(b"m"), lambda db: db.set(b"k").discard(b"m")),
        (lambda db: db.set(b"k").add(b"m"), lambda db: db.put(b"k", b"2")),
        (lambda db: db.map(b"k").update({b"f": b"1"}), lambda db: db.map(b"k").update({b"f": b"2"})),
    ],
)
def test_a_change_waits_for_what_it_replaces(stores: list[Database], first: Write, second: Write) -> None:
    a, b, c = stores
    first(a)
    b.apply(own_log(a))
    b[b"before"] = b""
    second(b)
    b[b"after"] = b""
    assert c.apply_in_order(own_log(b), ()) == Dependency(a.origin, a.last_timestamp)
    assert list(c) == [b"before"]
    c.apply(own_log(a))
    assert c.apply_in_order(own_log(b), ()) is None
    assert c.digest() == b.digest()


@pytest.mark.parametrize("waived", [False, True])
def test_a_waiver_or_a_joined_state_replaces_the_log(stores: list[Database], waived: bool) -> None:
    a, b, c = stores
    a[b"k"] = b"1"
    b.apply(own_log(a))
    b[b"k"] = b"2"
    c.join_states([] if waived else states(a, b"k"))
    assert c.apply_in_order(own_log(b), [a.store_id] if waived else []) is None
    assert c[b"k"] == b"2"


@pytest.mark.parametrize("size", [1, 2 << 20])
def test_only_keys_of_transactions_have_positions(stores: list[Database], size: int) -> None:
    a, b, _ = stores
    with a.batch() as batch:
        for key in (b"alone", b"alone", b"\0ew.once\0record"):
            batch.put(key, bytes(size))
    assert a.transaction_positions() == {}
    before = a.last_timestamp
    with a.batch() as batch:
        for key in (b"x", b"y", b"z"):
            batch.put(key, bytes(size))
    after = a.last_timestamp
    a[b"x"] = b"later"
    b.apply(own_log(a))
    for store in (a, b):
        assert store.transaction_positions() == {a.origin: after}
        assert store.transaction_positions(states(store, b"alone")).get(a.origin, 0) <= before
        for key in (b"x", b"y", b"z"):
            assert before < store.transaction_positions(states(store, key))[a.origin] <= after


def test_updates_from_a_resync_or_before_a_restart_may_be_transactions(stores: list[Database], tmp_path: Path) -> None:
    with open_database(tmp_path, "os") as a:
        a[b"k"] = b"1"
        written = dict(a.applied)
        for batch in a.resync_batches({}):
            stores[0].apply(batch)
    with open_database(tmp_path, "os") as a:
        for store in (a, stores[0]):
            assert store.transaction_positions(states(store, b"k")) == written


def test_a_malformed_state_is_refused(stores: list[Database]) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        stores[0].transaction_positions([b"state"])
