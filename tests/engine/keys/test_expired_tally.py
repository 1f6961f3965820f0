"""The tally of expired keys against a listing, through merges, rollbacks and clock steps."""

from contextlib import suppress
from random import Random

import pytest

from everwrite.bindings import access
from everwrite.bindings.expired_keys import count_expired, may_expire_within
from everwrite.errors import WrongTypeError
from tests.fuzz.harness import Runner
from tests.support import native
from tests.support.sampling import seeds
from tests.support.stores import exchange, join_state, open_store

START_MS = 1_700_000_000_000


@pytest.mark.parametrize("seed", seeds(300, 5))
def test_dbsize_counts_the_keys_that_are_listed(seed):
    random, now = Random(seed), START_MS
    with open_store(1, now_ms=now) as one, open_store(2, now_ms=now) as two:
        runner = Runner(one)
        runner.frontend.scripts.memory_limit_bytes = 1 << 20
        for _ in range(400):
            store, key = random.choice([one, two]), b"k" * random.randrange(8)
            match random.randrange(12):
                case 0 | 1:
                    store.put(key, b"v" * random.randrange(9), ttl=random.randint(1, 3) / 1000)
                case 2:
                    with suppress(WrongTypeError):
                        store.set(key).add(b"%d" % random.randrange(3))
                case 3:
                    native.expire_at(store, key, now + random.randint(1, 3))
                case 4:
                    access.delete(store, key)
                case 5:
                    exchange(one, two)
                case 6:
                    join_state(two, one, key)
                case 7 | 8:
                    now += random.choice([1, 1, 2, -1])
                    one.set_time(now), two.set_time(now)
                case 9:
                    count_expired(one, 1)
                case 10:
                    script = "redis.call('set', KEYS[1], 1) return ('x'):rep(1e7)"
                    assert b"rolled back" in runner.run([("eval", script, 1, key)])
                case _:
                    assert b":%d\r\n" % len(access.keys(one)) in runner.run([("dbsize",)])
        runner.frontend.close_all()
        one.reap_expired(defer_foreign=False)
        assert count_expired(one) == ([0] * 16, 0, False)


def test_only_a_near_expiry_time_calls_for_frequent_removal():
    with open_store(1, now_ms=START_MS) as store:
        store.put(b"far", b"v", ttl=60)
        store.reap_expired()
        assert (may_expire_within(store, 59_999), may_expire_within(store, 60_000)) == (False, True)
        store.put(b"near", b"v", ttl=0.4)
        assert may_expire_within(store, 500)


def test_waiting_keys_are_measured_once():
    with open_store(1, now_ms=START_MS) as store:
        for number in range(100):
            store.put(b"%d" % number, bytes(1000), ttl=1)
            store.map(b"hash")[b"%d" % number] = bytes(1000)
        native.expire_at(store, b"hash", START_MS + 1000)
        store.set_time(START_MS + 1000)
        assert count_expired(store, 60)[2]
        counts, size, more = count_expired(store, 60)
        assert (counts[0], size, more) == (101, pytest.approx(200_000, rel=0.05), False)
        assert not count_expired(store, 1)[2]
