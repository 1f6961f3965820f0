"""Keys whose horizon is above that of the others."""

import random
from contextlib import ExitStack

import pytest

from everwrite.api.database import open_database
from everwrite.api.garbage_collection import collect
from everwrite.crdt.clock import merge
from everwrite.crdt.horizons import Horizon, decode_horizon
from everwrite.crdt.key_filter import KeyFilter
from everwrite.errors import LogCutError
from everwrite.reconcile import Initiator, Responder, sync
from everwrite.replica.space.erasing import stored_names
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon


def keys_of(*prefixes):
    return KeyFilter(prefixes, (), lambda _number, _tag, prefix: prefix)


EU = keys_of(b"eu:")
LEFT = [b"eu:kept", b"global"]


@pytest.fixture
def opened(tmp_path):
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(
            open_database(tmp_path / name, "os", background=False, segment_bytes=1 << 20)
        )


@pytest.fixture
def stores(opened):
    """A store that may collect its deletes in EU, a member that keeps them, and a copy from before them."""
    store, member, stale = map(opened, ("store", "member", "stale"))
    store[b"eu:string"] = store[b"eu:kept"] = store[b"global"] = b"1"
    store.set(b"eu:set").add(b"member")
    store.counter(b"eu:counter").increment(5)
    sync(store, stale)
    for key in (b"eu:string", b"eu:set", b"eu:counter", b"global"):
        del store[key]
    sync(store, member)
    assert not collect(store, [member.store_id], True, None, EU).silent
    return store, member, stale


def reconcile(one, other, **options):
    asking, answering = Initiator(one, **options), Responder(other)
    message = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))
    return asking.result


def test_the_union_is_the_maximum_for_each_key():
    rng, names = random.Random(1), [b"a", b"ab", b"b", b"c"]
    union, wanted = Horizon(), {name: {} for name in (*names, b"other")}
    for step in range(1, 60):
        vector, keys = {rng.randint(1, 3): rng.randint(1, step)}, keys_of(*rng.sample(names, rng.randrange(3)))
        union |= Horizon(None, {keys.encode(): vector}) if keys else Horizon(vector)
        wanted |= {name: merge(held, vector) for name, held in wanted.items() if name in keys or not keys}
        assert {name: union.of(name) for name in wanted} == wanted
        assert len(union.scopes) <= len(names)
        assert decode_horizon(union.encode()) == union
    assert not (union | Horizon(union.highest)).scopes


@pytest.mark.parametrize("tail", [b"", b"\x01", b"\x81\xc4\x00\x80", b"\x81\xc4\x01x\x80", b"\x81\x01\x01"])
def test_malformed_scopes_are_refused(tail):
    with pytest.raises(ValueError, match="malformed horizon"):
        decode_horizon(bytes(16) + tail)


def test_only_its_keys_are_collected_and_it_survives_restarts(stores, opened):
    store, member, _ = stores
    horizon = store.key_horizons()
    for _ in range(2):
        store.close()
        store = opened("store")
        assert (store.key_horizons(), store.horizon) == (horizon, {})
        collect(store, [member.store_id], True, None, EU)  # the log does not have the holders
        store.compact_all()
    assert stored_names(store, b"") == LEFT
    assert store.verify().ok
    assert reconcile(member, store, thorough=True).keys == reconcile(store, member, thorough=True).keys == 0
    store.counter(b"eu:counter").increment(1)
    sync(store, member)
    assert member[b"eu:counter"] == b"1"


@pytest.mark.parametrize("way", ["asks", "answers", "resync", "selected"])
def test_a_stale_copy_brings_no_key_back(stores, way):
    store, _, stale = stores
    store.compact_all(True)
    assert stored_names(store, b"") == LEFT
    stale[b"eu:new"] = b"1"
    if way in ("asks", "answers"):
        reconcile(*(stale, store)[:: 1 if way == "asks" else -1])
    else:
        for batch in store.resync_batches(stale.applied, *([store.store_id], b"\xff", 3) * (way == "selected")):
            stale.apply_batch(batch)
    assert (dict(stale), stale.key_count()) == ({b"eu:kept": b"1", b"eu:new": b"1"}, 2)
    assert b"eu:string" not in store


def test_only_a_receiver_of_its_keys_needs_a_resync(stores):
    store, _, stale = stores
    with pytest.raises(LogCutError, match="horizon"):
        store.open_stream(stale.applied, withheld=keys_of(b"eu:s"))
    assert store.open_stream(stale.applied, withheld=keys_of(b"e")).next_batch()


def test_a_filled_store_skips_the_log_behind_it(stores, opened):
    store, _, stale = stores
    store.compact_all()
    new = opened("new")
    reconcile(new, store, thorough=True, on_horizon=FillHorizon(new).raise_to)
    new.apply_batch(FillHorizon(new).screen(stale.open_stream({}).next_batch()))
    assert stored_names(new, b"") == LEFT
