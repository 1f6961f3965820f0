"""Which keys a log changes: all of users', by whomever, from the moment on that the stream was made."""

from __future__ import annotations

import pytest

import everwrite
from everwrite import ClosedError, Database
from everwrite.fs.memory_files import MemoryFiles
from everwrite.replica.key_stream import KeyStream
from everwrite.server.requests.routing.hot_cache import hash_of_key


def open_store(store_id: int, durability: str = "os") -> Database:
    return everwrite.open("/data", durability, files=MemoryFiles(), background=False, store_id=store_id)


def told(stream: KeyStream, keys_max: int = 4096) -> set[int]:
    data = stream.next_keys(keys_max)
    assert len(data) % 8 == 0
    return {int.from_bytes(data[at : at + 8], "little") for at in range(0, len(data), 8)}


def hashes(*keys: bytes) -> set[int]:
    return {hash_of_key(key) for key in keys}


def test_tells_what_changes_from_now_on() -> None:
    store = open_store(1)
    store[b"before"] = b"1"
    stream = KeyStream(store)
    assert told(stream) == set()
    store[b"set"] = b"1"
    store.set(b"collection").add(b"member")
    store.counter(b"counter").increment(3)
    del store[b"before"]
    with store.batch() as batch:
        batch[b"one"] = b"1"
        batch[b"other"] = b"1"
    assert told(stream) == hashes(b"set", b"collection", b"counter", b"before", b"one", b"other")
    assert told(stream) == set()
    store.system_set(b"everwrite's own", b"1")
    assert told(stream) == set()


def test_tells_what_other_stores_have_changed() -> None:
    sender, receiver = open_store(1), open_store(2)
    stream = KeyStream(receiver)
    sender[b"k"] = b"1"
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
    assert told(stream) == hashes(b"k")
    sender[b"asked"] = b"1"
    receiver.join_states(sender.answer(receiver.question([b"asked"])))
    assert told(stream) == hashes(b"asked")
    sender[b"resynced"] = b"1"
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)
    assert hashes(b"resynced") <= told(stream)


def test_tells_so_many_at_a_time() -> None:
    store = open_store(1)
    stream = KeyStream(store)
    keys = [b"%d" % number for number in range(10)]
    for key in keys:
        store[key] = b"1"
    parts = [told(stream, 3) for _ in range(5)]
    assert [len(part) for part in parts] == [3, 3, 3, 1, 0]
    assert set.union(*parts) == hashes(*keys)


def test_tells_nothing_that_is_not_durable() -> None:
    store = open_store(1, "always")
    stream = KeyStream(store)
    with store.batch() as batch:
        batch[b"k"] = b"1"
        assert told(stream) == set()
    assert told(stream) == hashes(b"k")


def test_ends_with_its_store() -> None:
    store = open_store(1)
    stream = KeyStream(store)
    stream.close()
    store.close()
    with pytest.raises(ClosedError):
        stream.next_keys()
    with pytest.raises(ClosedError):
        KeyStream(store)
