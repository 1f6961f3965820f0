"""A store's clock under steps of the system's wall clock."""

from __future__ import annotations

import time

import pytest

from everwrite.api.database import Database
from everwrite.crdt.clock import physical_ms
from everwrite.replica.store import clock_of
from tests.support.stores import open_store

NOW_MS = 1_700_000_000_000
HOURS_MS = 8 * 3_600_000


def store_at_now(*, guarded: bool) -> Database:
    store = open_store(1, now_ms=NOW_MS)
    clock_of(store).simulate(NOW_MS, 0)
    assert store.now_ms() == NOW_MS
    clock_of(store).guarded = guarded
    return store


@pytest.mark.parametrize("step_ms", [HOURS_MS, 501, -501, -HOURS_MS])
def test_a_step_reaches_neither_timestamps_nor_ttls(step_ms: int) -> None:
    store = store_at_now(guarded=True)
    store.put(b"session", b"1", ttl=60)
    clock_of(store).simulate(NOW_MS + 1000 + step_ms, 1000)
    store[b"during"] = b"1"
    assert physical_ms(store.last_timestamp) == NOW_MS + 1000
    assert store.reap_expired() == 0
    assert store.ttl(b"session") == 59
    assert clock_of(store).read() == (NOW_MS + 1000, NOW_MS + 1000 + step_ms, 1000)

    clock_of(store).simulate(NOW_MS + 2000, 2000)
    assert clock_of(store).read() == (NOW_MS + 2000, NOW_MS + 2000, 2000)
    assert store.stats()["clock_ahead_ms"] == 0


def test_keys_expire_on_time_while_a_step_is_held() -> None:
    store = store_at_now(guarded=True)
    store.put(b"session", b"1", ttl=60)
    clock_of(store).simulate(NOW_MS - HOURS_MS, 60_000)
    assert b"session" not in store


def test_a_backward_step_stays_held_when_it_passes_the_last_trusted_time() -> None:
    store = store_at_now(guarded=True)
    for monotonic_ms in (1, 5000, 5001):
        clock_of(store).simulate(NOW_MS - 5000 + monotonic_ms, monotonic_ms)
        assert store.now_ms() == NOW_MS + monotonic_ms


@pytest.mark.parametrize(
    ("guarded", "system_ms", "monotonic_ms"),
    [
        pytest.param(False, HOURS_MS, 0, id="no peers"),
        pytest.param(True, HOURS_MS, HOURS_MS, id="resume from suspend"),
        pytest.param(True, 500, 0, id="within the drift bound"),
    ],
)
def test_what_is_followed_at_once(guarded: bool, system_ms: int, monotonic_ms: int) -> None:
    store = store_at_now(guarded=guarded)
    clock_of(store).simulate(NOW_MS + system_ms, monotonic_ms)
    assert store.now_ms() == NOW_MS + system_ms


def test_a_confirmed_step_is_followed() -> None:
    store = store_at_now(guarded=True)
    clock = clock_of(store)
    clock.simulate(NOW_MS + HOURS_MS, 0)
    clock.follow(*clock.read()[1:])
    assert store.now_ms() == NOW_MS + HOURS_MS


def test_set_time_overrides_the_guard_and_returns_to_the_system_clock() -> None:
    store = open_store(1)
    clock_of(store).guarded = True
    ahead_ms = store.now_ms() + HOURS_MS
    store.set_time(ahead_ms)
    store[b"key"] = b"1"
    assert physical_ms(store.last_timestamp) == ahead_ms
    store.set_time(0)
    before_ms = time.time_ns() // 1_000_000
    assert before_ms <= store.now_ms() <= time.time_ns() // 1_000_000
    assert 0 < store.stats()["clock_ahead_ms"] <= HOURS_MS
