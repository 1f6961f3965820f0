"""What a cache of answers keeps: what its slow twin does, never more than its memory, nothing asked for too early."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.requests.routing.hot_cache import HotCache, hash_of_key
from tests.reference.s3_fifo import S3Fifo

BYTES = 1 << 18
CHAINS = 512
ENTRY_BYTES = 64
TTL_MS = 1000
KEYS = [b"key:%d" % number for number in range(120)]
Model = tuple[HotCache, S3Fifo]


def budget() -> int:
    return BYTES - CHAINS * 16 - (1 << 14) * 4


def model() -> Model:
    return HotCache(BYTES, TTL_MS), S3Fifo(budget(), ENTRY_BYTES, CHAINS, TTL_MS * 1_000_000)


def changed(key: bytes) -> bytes:
    return hash_of_key(key).to_bytes(8, "little")


def keep(cache: HotCache, key: bytes, reply: bytes = b"+OK\r\n", member: int = 1, now_ns: int = 0) -> bool:
    return cache.keep(key, b"GET " + key, 2, reply, member, cache.take_lease(key), now_ns)


def get(cache: HotCache, key: bytes, now_ns: int = 0) -> bytes | None:
    return cache.get(key, b"GET " + key, 2, now_ns)


OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from(["get", "get", "get", "read", "read", "read", "end", "forget", "clear", "wait"]),
        st.integers(0, len(KEYS) - 1),
        st.sampled_from([b"", b"x" * 700, b"y" * 9_000, b"z" * 20_000]),
        st.integers(1, 3),
    ),
    max_size=400,
)


@given(OPERATIONS)
def test_holds_what_the_twin_holds(operations: list[tuple[str, int, bytes, int]]) -> None:
    cache, twin = model()
    now = 0
    for kind, number, value, member in operations:
        key = KEYS[number]
        name = b"GET " + key, 2
        now += 1_000_000
        if kind in ("get", "read"):
            found = get(cache, key, now)
            assert found == twin.get(name, now)
            if kind == "read" and found is None:
                assert keep(cache, key, value, member, now) == twin.put(key, name, value, member, now)
        elif kind == "end":
            cache.end_keys(changed(key) + changed(KEYS[(number + 1) % len(KEYS)]))
            twin.end(key)
            twin.end(KEYS[(number + 1) % len(KEYS)])
        elif kind == "forget":
            cache.forget(member)
            twin.forget(member)
        elif kind == "clear" and number == 0:
            cache.clear()
            twin.clear()
        elif kind == "wait":
            now += 100_000_000 * member
        assert cache.bytes_used == twin.bytes_used <= budget()
    statistics = cache.statistics()
    assert statistics["hot_cache_bytes"] <= BYTES
    assert statistics["hot_cache_entries"] == len(twin.small) + len(twin.main)


def test_a_scan_leaves_what_is_hot() -> None:
    cache, _ = model()
    hot = [b"hot:%d" % number for number in range(50)]
    for _ in range(4):
        for key in hot:
            if get(cache, key) is None:
                keep(cache, key, b"v" * 1000)
    for number in range(5000):
        key = b"scanned:%d" % number
        assert get(cache, key) is None
        keep(cache, key, b"v" * 1000)
    assert all(get(cache, key) for key in hot)


@pytest.mark.parametrize(
    "event",
    [
        lambda cache: cache.end_keys(changed(b"k")),
        lambda cache: cache.forget(7),
        lambda cache: cache.clear(),
    ],
)
def test_an_answer_asked_for_before_a_change_is_not_kept(event: Callable[[HotCache], None]) -> None:
    cache, _ = model()
    lease = cache.take_lease(b"k")
    event(cache)
    assert not cache.keep(b"k", b"GET k", 2, b"+old\r\n", 1, lease, 0)
    assert get(cache, b"k") is None
    assert keep(cache, b"k")
    event(cache)
    assert (get(cache, b"k") is None) == (cache.statistics()["hot_cache_entries"] == 0)


def test_what_a_request_is_answered_is_its_own() -> None:
    cache, _ = model()
    lease = cache.take_lease(b"k")
    assert cache.keep(b"k", b"GET k", 2, b"$-1\r\n", 1, lease, 0)
    assert cache.keep(b"k", b"GET k", 3, b"_\r\n", 1, lease, 0)
    assert cache.keep(b"k", b"STRLEN k", 2, b":0\r\n", 2, lease, 0)
    assert cache.get(b"k", b"GET k", 2, 0) == b"$-1\r\n"
    assert cache.get(b"k", b"GET k", 3, 0) == b"_\r\n"
    assert cache.get(b"k", b"STRLEN k", 2, 0) == b":0\r\n"
    assert cache.get(b"k", b"STRLEN k", 2, 0, 0b010) is None
    assert cache.get(b"k", b"STRLEN k", 2, 0, 0b100) == b":0\r\n"
    cache.forget(1)
    assert cache.get(b"k", b"GET k", 2, 0) is None
    assert cache.get(b"k", b"STRLEN k", 2, 0) == b":0\r\n"
    cache.end_keys(changed(b"k"))
    assert cache.statistics()["hot_cache_entries"] == 0


def test_an_answer_ends_with_its_time() -> None:
    cache, _ = model()
    keep(cache, b"k", now_ns=5)
    assert get(cache, b"k", 5 + TTL_MS * 1_000_000 - 1) is not None
    assert get(cache, b"k", 5 + TTL_MS * 1_000_000) is None
    assert cache.statistics()["hot_cache_expirations"] == 1


@pytest.mark.parametrize(("size", "ttl"), [(BYTES - 1, 1), (BYTES, 0)])
def test_refuses_a_cache_that_keeps_nothing(size: int, ttl: int) -> None:
    with pytest.raises(ValueError, match="at least"):
        HotCache(size, ttl)


def test_answers_last_longer_or_shorter_from_now_on() -> None:
    cache, _ = model()
    cache.ttl_ms = 5 * TTL_MS
    assert keep(cache, b"k")
    assert keep(cache, b"other")
    assert get(cache, b"k", 4 * TTL_MS * 1_000_000) == b"+OK\r\n"
    cache.ttl_ms = TTL_MS
    assert get(cache, b"k", 4 * TTL_MS * 1_000_000) is None
    assert get(cache, b"other", TTL_MS * 1_000_000 - 1) == b"+OK\r\n"


def test_when_nobody_can_be_asked_an_answer_of_who_is_gone_is_known_until_its_key_changes() -> None:
    cache, _ = model()
    for key in (b"k", b"changed"):
        assert keep(cache, key, member=1)
    cache.forget(1)
    cache.end_keys(changed(b"changed"))

    def alone(key: bytes, now_ns: int = 0) -> bytes | None:
        return cache.get_alone(key, b"GET " + key, 2, now_ns)

    assert (alone(b"k"), alone(b"changed")) == (b"+OK\r\n", None)
    assert alone(b"k", TTL_MS * 1_000_000) is None
    assert get(cache, b"k") is None
    assert cache.statistics()["hot_cache_alone"] == 1
