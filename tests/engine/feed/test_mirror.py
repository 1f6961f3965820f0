"""A mirror of the feed equals the store, whatever was written where, and wherever the consumer reads."""

import random
from contextlib import ExitStack, closing, suppress

import pytest

from everwrite.bindings import access
from everwrite.errors import EverwriteError
from everwrite.types.streams import stream_access
from tests.support import native
from tests.support.compiled import patch_compiled
from tests.support.mirror import Mirror
from tests.support.sampling import parts, seed_range
from tests.support.stores import exchange, hide_ended_lifetimes, join_state, open_store, send_changes

START_MS = 1_800_000_000_000
KEYS = [b"a", b"b", b"c"]
NAMES = [b"p", b"q", b"r", b"s"]


def write(db, rng, kinds):
    key, name, number, now = rng.choice(KEYS), rng.choice(NAMES), rng.randrange(100), db.now_ms()
    value = b"%d" % number
    document, path = (
        db.json(key),
        "$" + "".join(rng.choices([".p", ".p", ".q", "[0]"], k=rng.choice([0, 1, 1, 2, 2, 3]))),
    )
    tree = rng.choice([number, None, [{"p": number}], {"p": {"p": number, "q": []}, "q": number}, {"q": {}}])
    by_kind = {
        "string": [lambda: db.put(key, value), lambda: db.put(key, value, ttl=0.01), db.counter(key).increment],
        "set": [lambda: db.set(key).add(*rng.sample(NAMES, 2)), lambda: db.set(key).discard(name)],
        "hash": [
            lambda: db.map(key).set({name: value}),
            lambda: db.map(key).increment(name),
            lambda: db.map(key).pop(name),
            lambda: native.field_expire_at(db, key, name, now + rng.randrange(1, 20)),
        ],
        "zset": [
            lambda: db.sorted_set(key).add(name, number),
            lambda: db.sorted_set(key).increment(name, 1.5),
            lambda: db.sorted_set(key).discard(name),
        ],
        "list": [
            lambda: db.sequence(key).append(value),
            lambda: db.sequence(key).appendleft(value),
            lambda: db.sequence(key).__setitem__(0, value),
            db.sequence(key).pop,
        ],
        "stream": [
            lambda: native.stream_add(db, key, [name, value]),
            lambda: native.stream_trim(db, key, 1),
            lambda: native.copy_key(db, key, rng.choice([each for each in KEYS if each != key])),
        ],
        "json": [
            lambda: document.set("$", {"p": tree, "q": {"p": 0}}, condition="absent"),
            lambda: document.set(path, tree),
            lambda: document.merge(path, tree),
            lambda: document.delete(path),
            lambda: document.increment("$..p"),
            lambda: document.append("$..*", number),
        ],
        "multi": [lambda: db.multi(key).set(value)],
        "flag": [db.flag(key).enable, db.flag(key).disable],
        "max": [lambda: db.max(key).update(number)],
        "hyperloglog": [lambda: db.hyperloglog(key).add(value)],
        "bounded": [db.bounded_counter(key).increment],
    }
    generic = [lambda: db.delete(key), lambda: db.expire(key, 0.015), lambda: db.persist(key), db.reap_expired]
    with suppress(EverwriteError, LookupError):
        rng.choice(generic if rng.random() < 0.3 else by_kind[rng.choice(kinds)])()


def content_of(db):
    readers = {
        "string": ("string", db.get),
        "set": ("set", lambda key: dict.fromkeys(db.set(key), True)),
        "map": ("hash", lambda key: dict(db.map(key))),
        "sorted set": ("zset", lambda key: dict(db.sorted_set(key).items())),
        "sequence": ("list", lambda key: list(db.sequence(key))),
        "stream": ("stream", lambda key: {stream_id(at): fields for at, fields in stream_access.entries(db, key)}),
        "multi": ("multi", lambda key: list(db.multi(key).values)),
        "json": ("json", lambda key: db.json(key).get()),
        "flag": ("flag", lambda key: True),
        "max": ("max", lambda key: db.max(key).value),
        "hyperloglog": ("hyperloglog", lambda key: db.hyperloglog(key).count()),
        "bounded counter": ("bounded counter", lambda key: db.bounded_counter(key).value),
    }
    return {
        key: (readers[kind][0], readers[kind][1](key), access.deadline(db, key) or None)
        for key, kind in access.keys(db)
    }


def stream_id(raw):
    return b"%d-%d" % (int.from_bytes(raw[:8], "big"), int.from_bytes(raw[8:16], "big"))


def run(seed, monkeypatch, kinds=None):
    rng = random.Random(seed)
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", rng.choice([1, 100, 1 << 18]))
    kinds = kinds or rng.sample(
        ["string", "set", "hash", "zset", "list", "stream", "json", "multi", "flag", "max", "hyperloglog", "bounded"],
        rng.choice([1, 1, 2, 3, 12]),
    )
    with ExitStack() as stack:
        stores = [stack.enter_context(open_store(number, now_ms=START_MS)) for number in (1, 2, 3)]
        for number, db in enumerate(stores):
            stream_access.set_region(db, f"region-{number}")
        mirror, source, appetite = stack.enter_context(closing(Mirror())), stores[0], rng.choice([0.05, 0.3])

        def consume():
            feed = source.watch(cursor=mirror.cursor, snapshot="when_needed")
            mirror.apply(feed.poll(0), feed.cursor)
            return feed.caught_up

        def check():
            while not consume():
                pass
            source.reap_expired(defer_foreign=False)
            while not consume():
                pass
            assert mirror.content(source.now_ms()) == content_of(source), f"seed {seed}"

        for step in range(150):
            for db in stores:
                db.set_time(START_MS + step)
            one, other = rng.sample(stores, 2)
            write(one, rng, kinds)
            if (draw := rng.random()) < 0.2:
                send_changes(one, other)
            elif draw < 0.23:
                join_state(one, other, rng.choice(KEYS))
            elif draw < 0.25 and seed % 2:
                if rng.random() < 0.7:
                    send_changes(source, one)
                source = one
            elif draw < 0.27:
                check()
            if rng.random() < appetite:
                consume()
        exchange(*stores)
        check()


@pytest.mark.slow
@pytest.mark.parametrize("first", parts(4000, 20))
def test_a_mirror_equals_the_store(first, monkeypatch):
    for seed in seed_range(first, first + 20):
        run(seed, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("first", parts(1000, 10))
def test_a_mirror_of_documents_equals_the_store(first, monkeypatch):
    for seed in seed_range(first, first + 10):
        run(seed, monkeypatch, ["json"])


def test_no_event_is_left_to_a_write_that_has_not_arrived(monkeypatch):
    run(3679, monkeypatch)


@pytest.mark.parametrize("seconds", [50, 100])
@pytest.mark.parametrize("renewer_has_both", [False, True])
def test_a_mirror_gets_the_writes_that_a_renewal_reveals(renewer_has_both, seconds):
    store, renewer = stores = [open_store(number, now_ms=START_MS) for number in (1, 2)]
    for db in stores:
        db[b"hello"] = b""
    exchange(*stores)
    renewer.set(b"key").add(b"short")
    renewer.expire(b"key", 10)
    store.set(b"key").add(b"long")
    store.expire(b"key", 100)
    exchange(*stores) if renewer_has_both else send_changes(renewer, store)
    with closing(Mirror()) as mirror:

        def mirrored():
            while True:
                feed = store.watch(cursor=mirror.cursor, snapshot="when_needed")
                mirror.apply(feed.poll(0), feed.cursor)
                if feed.caught_up:
                    return mirror.content(store.now_ms())

        mirrored()
        renewer.set_time(START_MS + 5000)
        renewer.expire(b"key", seconds)
        store.set_time(START_MS + 20_000)
        hide_ended_lifetimes(store)
        mirrored()
        send_changes(renewer, store)
        assert set(store.set(b"key")) == {b"short", b"long"}
        assert mirrored() == content_of(store)
