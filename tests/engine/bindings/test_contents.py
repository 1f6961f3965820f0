"""Every type can be read as its content, and written anew from it."""

from __future__ import annotations

import pytest

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.bindings.contents import add_content, read_content, update_content
from everwrite.errors import ProtocolError
from everwrite.types.content import NO_CONTENT, KeyContent
from everwrite.types.table import TYPE_NAMES
from tests.support import native
from tests.support.kinds import SAMPLES
from tests.support.native import copy_key
from tests.support.stores import exchange, open_store, replayed

KEY = b"key"
every_type = pytest.mark.parametrize("kind", TYPE_NAMES)


def merged(kind: str) -> Database:
    """A store whose key has concurrent writes of two stores, and a TTL."""
    one, two = open_store(1), open_store(2)
    SAMPLES[kind].write(one, KEY, 1)
    exchange(one, two)
    SAMPLES[kind].write(one, KEY, 2)
    SAMPLES[kind].write(two, KEY, 3)
    exchange(one, two)
    one.expire(KEY, 1000)
    return one


def shown(db: Database, key: bytes = KEY) -> object:
    return db.kind(key), SAMPLES[db.kind(key)].read(db, key), access.deadline(db, key)


@every_type
def test_a_copy_replaces_its_target_at_every_replica(kind: str) -> None:
    db, replica = merged(kind), open_store(3)
    db.set(b"copy").add(b"old")
    assert copy_key(db, KEY, b"copy")
    exchange(db, replica)
    assert db.kind(KEY) == kind
    assert shown(db, b"copy") == shown(replica, b"copy") == shown(db)
    assert db.verify().ok


@every_type
def test_content_can_be_added_in_parts(kind: str) -> None:
    db, other = merged(kind), open_store(3)
    for part in read_content(db, KEY).split(2, 100):
        assert add_content(other, KEY, part)
    assert shown(replayed(other)) == shown(db)


@every_type
@pytest.mark.parametrize("before", ["the same type", "a list", "nothing"])
def test_an_update_gives_the_new_content(kind: str, before: str) -> None:
    db, other = merged(kind), open_store(3)
    if before != "nothing":
        SAMPLES[kind if before == "the same type" else "sequence"].write(other, KEY, 4)
    new = read_content(db, KEY)
    update_content(other, KEY, read_content(other, KEY), new)
    assert shown(other) == shown(db)
    update_content(other, KEY, new, new._replace(expiry_ms=None))
    assert (other.kind(KEY), other.ttl(KEY)) == (kind, None)
    update_content(other, KEY, new, NO_CONTENT)
    assert read_content(other, KEY) == NO_CONTENT


def test_an_update_leaves_equal_elements_to_concurrent_removals() -> None:
    one, two = open_store(1), open_store(2)
    one.set(KEY).add(b"kept", b"removed")
    exchange(one, two)
    two.set(KEY).remove(b"kept")
    update_content(one, KEY, read_content(one, KEY), KeyContent("set", ((b"kept", b""), (b"new", b""))))
    exchange(one, two)
    assert set(two.set(KEY)) == {b"new"}


def test_field_ttls_are_content_and_expired_fields_are_not() -> None:
    db = open_store(1, now_ms=1000)
    fields = {b"%05d" % number: b"v" * 100 for number in range(6000)}  # several pages
    db.map(KEY).set(fields)
    for name, expiry_ms in ((b"00000", 2000), (b"00001", 9000), (b"05999", 8000)):
        native.field_expire_at(db, KEY, name, expiry_ms)
    db.set_time(3000)
    del fields[b"00000"]
    expected = KeyContent("map", tuple(fields.items()), {b"00001": 9000, b"05999": 8000})
    assert copy_key(db, KEY, b"copy")
    assert read_content(db, KEY) == read_content(db, b"copy") == expected
    changed = KeyContent("map", ((b"00000", b"back"), *fields.items()), {b"00002": 7000, b"05999": 8500})
    update_content(db, KEY, expected, changed)
    assert read_content(db, KEY) == changed


@pytest.mark.parametrize(
    "content",
    [
        KeyContent("list", [(b"a", b"")]),
        KeyContent("string", [(b"", b"one"), (b"name", b"two")]),
        KeyContent("bounded counter", [(b"0", b"-1")]),
        KeyContent("bounded counter", [(b"0", b"1"), (b"1", b"1")]),
        KeyContent("map", [(b"a", b"1")], {b"b": 5}),
        KeyContent("map", [(b"a", b"1")], {b"a": -5}),
        KeyContent("set", [(b"a", b"")], expiry_ms=1 << 63),
        KeyContent("max", [(b"", bytes(8)), (b"", b"short")]),
    ],
)
def test_malformed_content_changes_nothing(content: KeyContent) -> None:
    db = open_store(1)
    db[KEY] = b"value"
    before = db.digest()
    with pytest.raises(ProtocolError, match="nothing was changed"):
        add_content(db, KEY, content)
    assert (db[KEY], db.digest()) == (b"value", before)
