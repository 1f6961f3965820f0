"""A rolled-back store whose new origin is that of a forgotten run."""

from contextlib import suppress
from functools import partial

import msgpack
import pytest

from everwrite.errors import StorageError
from everwrite.replica.identity import renaming_name, rollback_name
from everwrite.tools.origin_renaming import open_renamed
from tests.engine.tools.test_clock_repair import NOW_MS, assert_converged, contents, write_every_type
from tests.support.data_directories import no_answers
from tests.support.native import MemoryFiles
from tests.support.stores import exchange, open_store

STORE_ID = 0xA1B2C3D4E5F6
SAME_SLOT_MS = NOW_MS + 128_000
END_MS = SAME_SLOT_MS + 10_000


def start(files, now_ms):
    offline = partial(open_store, STORE_ID, files=files, now_ms=now_ms)
    return open_renamed(partial(offline, ask_peers=no_answers), offline)


def values(store):
    """What every key shows, without the origins that hold rights."""
    shown = contents(store)
    return shown | {key: store.bounded_counter(key).value for key in shown if key.startswith(b"stock")}


def rolled_back(now_ms):
    """A store that has written after a rollback, and a peer that has the run which it has forgotten."""
    files, peer = MemoryFiles(), open_store(2, now_ms=NOW_MS)
    with start(files, NOW_MS - 9000) as store:
        write_every_type(store, b"first")
    snapshot = files.copy()
    with start(files, NOW_MS) as store:
        write_every_type(store, b"forgotten")
        exchange(store, peer)
    peer.set_time(END_MS)
    store = start(snapshot, now_ms)
    write_every_type(store, b"later")
    return store, peer


def note_renaming(store):
    with store:
        new = store.origin + 5
        store.system_set(rollback_name(STORE_ID), msgpack.packb(new))
        store.system_set(renaming_name(STORE_ID), msgpack.packb({store.origin: new}))


def expected_values():
    """What the same history comes to without a clash."""
    store, peer = rolled_back(SAME_SLOT_MS + 500)
    assert store.origin not in peer.applied
    exchange(store, peer)
    return values(peer)


def test_both_runs_of_every_type_survive():
    store, peer = rolled_back(SAME_SLOT_MS)
    old, before = store.origin, values(store)
    assert old in peer.applied
    note_renaming(store)
    with start(store.files, END_MS) as store:
        assert (values(store), old in store.applied, old + 5 in store.applied) == (before, False, True)
        assert_converged(store, peer)
        assert values(peer) == expected_values()
        assert peer.counter(b"counter").value == 15
        assert peer.bounded_counter(b"stock later").rights_by_origin == {old + 5: 7}


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["write", "sync"])
def test_an_interrupted_renaming_is_repeated(operation):
    store, _ = rolled_back(SAME_SLOT_MS)
    old, before = store.origin, values(store)
    note_renaming(store)
    for skip in range(20):
        files = store.files.copy()
        files.fail(operation, skip=skip)
        with suppress(StorageError):
            start(files, END_MS).close()
        files.heal()
        files.crash(None)
        with start(files, END_MS + 1000) as again:
            assert (values(again), old in again.applied, again.origin > old + 5) == (before, False, True)
