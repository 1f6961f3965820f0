"""A lagging consumer never sees a key go back, also when its type changes."""

import random
import re
from contextlib import suppress

import pytest

from everwrite.errors import WrongTypeError
from tests.engine.feed.test_watch import drain
from tests.support import native
from tests.support.compiled import patch_compiled
from tests.support.sampling import parts, seed_range
from tests.support.stores import exchange, open_store, send_changes

KEY = b"k"
WRITES = {
    "string": lambda db, value: db.put(KEY, value),
    "delete": lambda db, value: db.delete(KEY),
    "hash": lambda db, value: db.map(KEY).set({b"f": value}),
    "copy": lambda db, value: (db.map(b"from").set({b"f": value}), native.copy_key(db, b"from", KEY)),
    "other field": lambda db, value: [db.map(key).set({b"g": b""}) for key in (b"from", KEY)],
    "multi": lambda db, value: db.multi(KEY).set(value),
    "max": lambda db, value: db.max(KEY).update(int(value)),
    "json": lambda db, value: db.json(KEY).set("$", int(value)),
    "ttl": lambda db, value: db.expire(KEY, 1000),
}


def numbers_in(changes):
    return [int(found[0]) for each in changes if (found := re.search(r"\d+", repr((each.value, each.elements))))]


def run(seed, monkeypatch, repairs):
    rng = random.Random(seed)
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", rng.choice([1, 1 << 18]))
    kinds, steps, changes = ["delete", *rng.sample([*WRITES], 3)], [], []
    with open_store(1) as one, open_store(2) as other:
        feed = other.watch(KEY)
        for number in range(rng.randrange(4, 20)):
            with suppress(WrongTypeError):
                WRITES[kind := rng.choice(kinds)](one, b"%d" % number)
                steps.append(f"{kind} {number}")
            if repairs and rng.random() < 0.2:
                other.join_states(one.answer(other.question([KEY])))
                steps.append("repair")
            elif not repairs or rng.random() < 0.7:
                send_changes(one, other)
            if rng.random() < 0.15:
                changes += feed.poll(0)
                steps.append("poll")
        send_changes(one, other)
        numbers = numbers_in(changes + drain(feed))
        assert numbers == sorted(numbers), f"seed {seed}: {numbers} from {', '.join(steps)}"


@pytest.mark.slow
@pytest.mark.parametrize("repairs", [False, True])
@pytest.mark.parametrize("first", parts(5000, 100))
def test_values_are_in_the_order_of_their_writes(first, monkeypatch, repairs):
    for seed in seed_range(first, first + 100):
        run(seed, monkeypatch, repairs)


@pytest.mark.parametrize("kind", ["hash", "multi"])
def test_a_key_that_survives_concurrent_deletes_has_no_delete_event(kind):
    with open_store(1) as one, open_store(2) as second, open_store(3) as third:
        WRITES[kind](one, b"0")
        exchange(one, second, third)
        feed = one.watch()
        WRITES[kind](one, b"1")
        for other in (second, third):
            other.delete(KEY)
            send_changes(other, one)
        changes = drain(feed)
        assert numbers_in(changes)[-1] == 1
        assert "delete" not in {each.op for each in changes}


def test_a_hash_that_is_written_anew_after_a_ttl_keeps_its_own_values(db):
    for kind in ("hash", "ttl", "delete"):
        WRITES[kind](db, b"0")
    feed = db.watch()
    db.map(KEY).set({b"f": b"1", b"g": b""})
    for value in (b"2", b"3"):
        WRITES["hash"](db, value)
    assert numbers_in(drain(feed)) == [1, 2, 3]
