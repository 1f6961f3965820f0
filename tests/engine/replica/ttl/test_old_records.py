"""The TTL that a delete had missed, as release 0.6 recorded it in a head."""

import struct

from everwrite.bindings import access
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, sharing
from tests.reference.state_format import HAS_COLLECTIONS, HAS_EXPIRY, HAS_REGISTER, HAS_ROWS, IS_TOMBSTONE, Cursor
from tests.support import native
from tests.support.stores import collect_garbage, exchange, join_state

LITERAL_DOT, NO_DOT = b"\xff", b"\x00"


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def sliced(data):
    return varint(len(data)) + data


def with_old_record():
    """Two stores with a counter that has survived a delete. Only the second has the record of its missed TTL."""
    a, b = sharing(2, keys=())
    collect_garbage(a, b)  # without a horizon, a store skips a state whose updates it has
    for db in (a, b):
        db.enable_lifetime_records(False)
    access.increment(a, KEY, 1)
    exchange(a, b)
    access.increment(a, KEY, 1)
    a.expire(KEY, 1000)
    at(1, a, b)
    del b[KEY]
    exchange(a, b)

    state = Cursor(b.key_state(STATE))
    state.take(struct.calcsize("<BQQQ") + len(sliced(STATE)) + 1)
    head = Cursor(state.slice())
    flags, deleted, expiry, deadline = head.byte(), head.take(16), head.take(16), head.take(8)
    assert flags == HAS_REGISTER | IS_TOMBSTONE | HAS_EXPIRY | HAS_ROWS
    dots = LITERAL_DOT + expiry + NO_DOT + LITERAL_DOT + deleted + NO_DOT * 7
    record = dots + varint(NOW_MS + 1_000_000) + varint(0) * 3
    fields = bytes([flags | HAS_COLLECTIONS]) + deleted + expiry + deadline
    native.replace_entry(b, STATE, fields + b"\x00" + sliced(record) + b"\x00" + head.take(head.left))
    assert (a.ttl(KEY), b.ttl(KEY)) == (None, 999)
    return a, b


def test_a_state_brings_the_missed_ttl_to_a_store_that_has_both_updates():
    a, b = with_old_record()
    join_state(a, b, KEY)
    a.join_states([b.key_state(STATE)])
    assert [(db[KEY], db.ttl(KEY)) for db in (a, b)] == [(b"1", 999)] * 2


def test_the_first_expire_shortens_a_missed_ttl():
    a, b = with_old_record()
    for db in (a, b):
        db.enable_lifetime_records()
    b.expire(KEY, 10)
    exchange(a, b)
    assert (a.ttl(KEY), b.ttl(KEY)) == (10, 10)
