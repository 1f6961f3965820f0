"""The policy delete-wins for every type: examples, the laws of the join, and garbage collection."""

from itertools import permutations
from random import Random

import pytest

from everwrite.bindings import contents, discarded
from everwrite.errors import WrongTypeError
from everwrite.reconcile import Initiator, Responder
from tests.support import native
from tests.support.kinds import SAMPLES
from tests.support.mirror import Mirror
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import (
    assert_join_laws,
    collect_garbage,
    exchange,
    join_state,
    open_store,
    replayed,
    stream_changes,
)

KEY = b"login:1"
POLICY = {b"login:": "delete-wins"}
WRITERS = {kind: sample.write for kind, sample in SAMPLES.items()} | {
    "register": lambda db, key, n: db.put(key, b"v%d" % n, ttl=1000 + n)
}


@pytest.fixture
def three():
    stores = [
        open_store(number, policies=POLICY, now_ms=1_800_000_000_000, log_keep_bytes=1 << 30) for number in (1, 2, 3)
    ]
    yield stores
    for store in stores:
        store.close()


def tick(stores):
    for store in stores:
        store.set_time(store.now_ms() + 1)


def shown(store):
    return contents.read_content(store, KEY)


def send_state(sender, receiver):
    join_state(sender, receiver, KEY)


def converge(stores, send=stream_changes):
    for sender, receiver in [*permutations(stores, 2)] * 2:
        send(sender, receiver)
    assert len({store.digest() for store in stores}) == 1


@pytest.mark.parametrize("send", [stream_changes, send_state])
@pytest.mark.parametrize("kind", WRITERS)
def test_only_updates_that_have_seen_the_delete_survive(three, kind, send):
    east, west, south = three
    for store in three:
        native.keep_notes(store)
    WRITERS[kind](east, KEY, 1)
    converge(three)
    WRITERS[kind](south, KEY, 2)
    tick(three)
    east.delete(KEY)
    send(east, south)
    assert south.kind(KEY) == "none"
    WRITERS[kind](south, KEY, 3)
    expected = shown(south)
    tick(three)
    WRITERS[kind](west, KEY, 4)
    west.expire(KEY, 50)
    send(west, east)
    assert east.kind(KEY) == "none"
    assert east.why(KEY)["rule"].startswith("delete-wins")
    send(south, west)  # overtakes the delete
    assert shown(west) == expected
    converge(three, send)
    assert [shown(store) for store in three] == [expected] * 3


@pytest.mark.parametrize("seed", seeds(300, 2))
@pytest.mark.parametrize("collects", [False, True])
def test_random_histories_converge(three, seed, collects):
    draw = Random(seed)
    kinds = draw.sample(sorted(WRITERS), 2) if seed % 3 else ["map", "register", "string"]
    for n in range(1, 121):
        tick(three)
        (store, other), chance = draw.sample(three, 2), draw.random()
        if chance < 0.35:
            kind = draw.choice(kinds)
            if kind == "register" or (store.kind(KEY) in ("none", kind) and not is_text(store)):
                WRITERS[kind](store, KEY, n)
        elif chance < 0.45:
            store.delete(KEY)
        elif chance < 0.5:
            store.expire(KEY, 100 + n)
        elif chance < 0.58:
            send_state(store, other)
        else:
            store.report()
            stream_changes(store, other)
            if collects:
                other.collect([1, 2, 3])
                if chance > 0.85:
                    other.compact_all(keep_log=True)
        if n % 60 == 0 and not collects:
            assert_join_laws(three, KEY, shown)
    converge(three)
    assert shown(three[0]) == shown(three[1]) == shown(three[2])
    for store in three:
        assert store.verify().ok
        if not collects:
            with replayed(store) as copy:
                assert copy.digest() == store.digest()


def is_text(store):
    try:
        return not store.get(KEY, b"0").isdigit()
    except WrongTypeError:
        return False


@pytest.mark.parametrize("kind", ["register", "string", "map"])
def test_garbage_collection_leaves_nothing(three, kind):
    east, west, _ = three
    collect_garbage(*three)
    empty = east.verify().entries
    WRITERS[kind](east, KEY, 1)
    east.delete(KEY)
    WRITERS[kind](west, KEY, 2)
    collect_garbage(*three)
    assert [store.verify().entries for store in three] == [empty] * 3


@pytest.mark.parametrize("policies", [POLICY, {}])
def test_a_write_survives_where_only_its_writer_has_collected_the_delete(three, policies):
    east, west, _ = three
    east[KEY] = b"old"
    east.delete(KEY)
    exchange(east, west)
    east.report()
    exchange(east, west)
    west.collect([1, 2])
    west.compact_all(keep_log=True)
    assert west.why(KEY)["context"] == {}
    west.set_policies(policies)
    west[KEY] = b"new"
    stream_changes(west, east)
    assert east[KEY] == b"new"


@pytest.mark.parametrize("learns", [False, True])
def test_replicas_agree_on_a_write_from_before_the_policy(three, learns):
    east, west, _ = three
    west.set_policies({})
    east.set(KEY).add(b"old")
    east.delete(KEY)
    west.set(KEY).add(b"unstamped")
    stream_changes(west, east)
    if learns:
        west.set_policies(POLICY)
        west.set(KEY).add(b"stamped")
    converge(three)
    assert set(east.set(KEY)) == (set() if learns else {b"unstamped"})


def test_the_journal_has_only_concurrent_writes(three):
    east, west, _ = three
    native.keep_notes(west)
    east.map(KEY)[b"user"] = east[b"login:2"] = east[b"login:3"] = b"17"
    converge(three)
    for key in (KEY, b"login:2", b"login:3"):
        east.delete(key)
    west.map(KEY)[b"seen"] = west[b"login:2"] = b"18"
    converge(three)
    assert [(note.key, note.rule, note.loser_value or note.content) for note in discarded.take_notes(west)[0]] == [
        (KEY, "delete", ((b"seen", b"18"),)),
        (b"login:2", "delete", b"18"),
    ]


@pytest.mark.parametrize("collects", [False, True])
def test_the_feed_does_not_revive_a_defeated_write(three, collects):
    east, west, _ = three
    feed, mirror = east.watch(KEY), Mirror()
    east.map(KEY)[b"user"] = b"17"
    east.delete(KEY)
    east.map(KEY)[b"user"] = b"18"
    west.map(KEY)[b"seen"] = b"1"
    (collect_garbage if collects else exchange)(*three)
    mirror.apply(feed.poll(timeout=0), "")
    assert mirror.content() == {KEY: ("hash", {b"user": b"18"}, None)}
    mirror.close()


@pytest.mark.parametrize("send", [stream_changes, send_state])
def test_an_old_delete_spares_the_write_of_a_new_store(three, send):
    east, west, _ = three
    east[KEY] = b"old"
    east.delete(KEY)
    for store in three:
        exchange(*three)
        store.report()
    exchange(*three)
    for store in (east, west):
        store.collect([1, 2, 3])
    east.compact_all(keep_log=True)
    with open_store(4, policies=POLICY, now_ms=east.now_ms() + 100) as new:
        new[KEY] = b"first"
        new[KEY] = b"second"
        for store in three:
            send(new, store)
        assert len({store.digest() for store in three}) == 1
        converge([new, *three], send_state)
    assert [store.get(KEY) for store in three] == [b"second"] * 3


def fill(source, target):
    asking, answering = Initiator(target, thorough=True), Responder(source)
    message = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))


def resync_partitions(source, target):
    for batch in source.resync_batches(target.applied, None, b"\x03", 1):
        target.apply(batch)


def collect_delete_in(east, west, rewritten):
    """Only `west` keeps the delete."""
    east[KEY] = b"old"
    east.delete(KEY)
    if rewritten:
        east[KEY] = b"again"
    exchange(east, west)
    west.report()
    exchange(east, west)
    east.collect([1, 2])
    east.compact_all(keep_log=True)


@pytest.mark.parametrize("history", ["new", "old", "crashed", "flushed"])
@pytest.mark.parametrize("rewritten", [False, True])
@pytest.mark.parametrize("copy", [fill, resync_partitions])
def test_a_delete_that_its_source_has_collected_spares_the_writes_of_a_filled_store(three, copy, rewritten, history):
    east, west, _ = three
    files = MemoryFiles()
    filled = open_store(4, files=files, policies=POLICY, now_ms=east.now_ms())
    if history != "new":
        filled[b"other"] = b"value"
        filled.collect([4])
    tick([*three, filled])
    collect_delete_in(east, west, rewritten)
    copy(east, filled)
    if history == "flushed":
        filled.compact_all(keep_log=True)
    if history in ("crashed", "flushed"):
        filled.durable_vector_now()
        files.crash("all")
        filled = open_store(4, files=files, policies=POLICY, now_ms=east.now_ms())
    with filled:
        tick([filled])
        filled[KEY] = b"new"
        send_state(filled, west)
        assert west.get(KEY) == b"new"
        assert filled.verify().ok


@pytest.mark.parametrize("rewritten", [False, True])
def test_a_concurrent_delete_defeats_the_write_of_a_filled_store(three, rewritten):
    east, west, filled = three
    collect_delete_in(east, west, rewritten)
    tick(three)
    west[KEY] = b"last"
    west.delete(KEY)
    tick(three)
    fill(east, filled)
    filled[KEY] = b"new"
    converge(three, send_state)
    assert [store.get(KEY) for store in three] == [None] * 3
