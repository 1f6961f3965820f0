"""Keys that were written as two kinds at once: what is hidden is noted whole, and can be shown again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.api.database import Database
from everwrite.bindings.contents import RESTORABLE_KINDS
from everwrite.bindings.discarded import Discarded, take_notes
from everwrite.errors import ProtocolError
from everwrite.types.streams import stream_access
from tests.engine.bindings.test_siblings import exchange, stores
from tests.support import native
from tests.support.sampling import examples
from tests.support.stores import open_store

KEY = b"k"
NOW_MS = 1_800_000_000_000


def write_map(store: Database) -> None:
    held = store.map(KEY)
    held[b"name"] = b"x"
    held.increment(b"count", 3)
    held.increment(b"count", 4)


def write_sorted_set(store: Database) -> None:
    held = store.sorted_set(KEY)
    held[b"a"] = 1.5
    held.increment(b"a", 2.0)
    held[b"b"] = -7.25


WRITERS: dict[str, Callable[[Database], object]] = {
    "set": lambda store: store.set(KEY).add(b"a", b"b", b""),
    "map": write_map,
    "sorted set": write_sorted_set,
    "sequence": lambda store: store.sequence(KEY).extend([b"1", b"2", b"2"]),
    "stream": lambda store: [native.stream_add(store, KEY, [b"field", value]) for value in (b"1", b"2")],
    "flag": lambda store: store.flag(KEY).enable(),
    "max": lambda store: store.max(KEY).update(7),
    "min": lambda store: store.min(KEY).update(7),
    "bloom": lambda store: store.bloom(KEY).add(*(b"%d" % number for number in range(100))),
    "hyperloglog": lambda store: store.hyperloglog(KEY).add(*(b"%d" % number for number in range(100))),
}


def shown(store: Database, kind: str) -> Any:
    assert store.kind(KEY) == kind
    if kind == "set":
        return sorted(store.set(KEY))
    if kind == "map":
        return dict(store.map(KEY))
    if kind == "sorted set":
        return list(store.sorted_set(KEY).items())
    if kind == "sequence":
        return list(store.sequence(KEY))
    if kind == "stream":
        return native.stream_summary(store, KEY), stream_access.entries(store, KEY)
    return store.why(KEY)["value"]


def stores_in_order(count: int) -> list[Database]:
    """Stores of which each one writes later than those before it."""
    made = stores(count, policies={})
    for number, store in enumerate(made):
        store.set_time(NOW_MS + 100 * number)
    return made


def clash(kind: str) -> tuple[Database, Database, Any, Discarded]:
    """Two stores that have joined a string and something older of a kind, what that showed, and the note of it."""
    one, two = stores_in_order(2)
    WRITERS[kind](one)
    before = shown(one, kind)
    two[KEY] = b"string"
    exchange(one, two)
    assert one[KEY] == two[KEY] == b"string"
    notes, left_out = take_notes(one)
    assert left_out == 0
    (note,) = notes
    assert (note.rule, note.kind, note.value, note.loser_value) == ("type", kind, b"string", None)
    return one, two, before, note


@pytest.mark.parametrize("kind", WRITERS)
@pytest.mark.parametrize("gone", ["hidden", "overwritten", "deleted", "expired"])
def test_what_is_hidden_comes_back_everywhere(kind: str, gone: str) -> None:
    one, two, before, note = clash(kind)
    if gone == "overwritten":
        two[KEY] = b"again"
    elif gone == "deleted":
        del two[KEY]
    elif gone == "expired":
        two.put(KEY, b"again", ttl=0.001)
        for store in (one, two):
            store.set_time(NOW_MS + 1000)
    content = () if gone == "hidden" else note.content
    assert content is not None
    assert two.reinstate(KEY, kind, content)
    exchange(one, two)
    assert shown(one, kind) == shown(two, kind) == before
    assert one.digest() == two.digest()


def test_siblings_that_a_set_hides_come_back() -> None:
    one, two, three = stores_in_order(3)
    one.multi(KEY).set(b"1")
    two.multi(KEY).set(b"2")
    three.set(KEY).add(b"a")
    exchange(one, two)
    take_notes(one)
    exchange(one, three)
    (note,) = take_notes(one)[0]
    assert (note.kind, note.content) == ("multi", ((b"", b"1"), (b"", b"2")))
    assert three.reinstate(KEY, "multi", ())
    assert three.multi(KEY).values == (b"1", b"2")


def test_what_came_since_to_something_hidden_stays() -> None:
    one, two, _, note = clash("map")
    three = open_store(3)
    three.set_time(NOW_MS + 50)
    three.map(KEY)[b"name"] = b"newer"
    three.map(KEY)[b"more"] = b"1"
    exchange(one, two, three)
    assert one[KEY] == b"string"
    assert note.content is not None
    assert one.reinstate(KEY, "map", note.content)
    assert dict(one.map(KEY)) == {b"name": b"newer", b"more": b"1", b"count": b"7"}


def test_a_hidden_bounded_counter_comes_back_while_the_key_has_it() -> None:
    one, two = stores_in_order(2)
    one.bounded_counter(KEY).increment(5)
    two[KEY] = b"2"
    exchange(one, two)
    (note,) = take_notes(one)[0]
    assert (note.kind, note.content) == ("bounded counter", ())
    assert two.reinstate(KEY, "bounded counter")
    assert two.bounded_counter(KEY).value == 5
    two[KEY] = b"3"
    assert not two.reinstate(KEY, "bounded counter")
    assert two[KEY] == b"3"


def test_what_shows_and_is_hidden_later_is_noted_too() -> None:
    one, two, three = stores_in_order(3)
    one[KEY] = b"string"
    two.set(KEY).add(b"a", b"b")
    three.map(KEY)[b"field"] = b"1"
    exchange(one, two)
    assert [(note.kind, note.loser_value) for note in take_notes(one)[0]] == [("string", b"string")]
    assert one.kind(KEY) == "set"
    exchange(one, three)
    notes = {note.kind: note for note in take_notes(one)[0]}
    assert notes["set"].content == ((b"a", b""), (b"b", b""))
    assert one.kind(KEY) == "map"


def test_more_than_a_mebibyte_is_named_only() -> None:
    one, two = stores_in_order(2)
    for number in range(3):
        one.map(KEY)[b"%d" % number] = b"x" * 400_000
    two[KEY] = b"string"
    exchange(one, two)
    (note,) = take_notes(one)[0]
    assert (note.kind, note.content) == ("map", None)
    assert two.reinstate(KEY, "map")
    assert len(two.map(KEY)) == 3


@pytest.mark.parametrize(
    ("kind", "content"),
    [
        ("sorted set", [(b"a", b"one")]),
        ("sequence", [(b"", b"1")]),
        ("sequence", [(b"\xff", b"1")]),
        ("hyperloglog", [(b"a", b"1")]),
        ("set", [(b"a", b"1")]),
        ("set", [(b"x" * 70_000, b"")]),
        ("bounded counter", [(b"a", b"1")]),
        ("bounded counter", [(b"a" * 24, b"12345678")]),
        ("map", [b"a"]),
        ("map", [(1, b"")]),
        ("set", [("a", b"")]),
        ("set", [(b"a", None)]),
        ("flag", [(b"zz", b"")]),
        ("multi", [(b"zz", b"v")]),
        ("sorted set", [(b"a", b"nan")]),
    ],
)
def test_content_that_a_kind_cannot_have_changes_nothing(kind: str, content: Any) -> None:
    store = open_store(1)
    store[KEY] = b"1"
    with pytest.raises(ProtocolError, match="isn't one of a"):
        store.reinstate(KEY, kind, content)
    assert store[KEY] == b"1"
    store[KEY] = b"2"
    other = open_store(2)
    exchange(store, other)
    assert other[KEY] == b"2"


def test_what_several_have_written_to_something_hidden_is_noted_whole() -> None:
    one, two, three = stores_in_order(3)
    for number in range(3):
        one.set(KEY).add(b"%d" % number)
        one.max(b"max").update(number)
        one.map(b"map").increment(b"f", 2)
    one.hyperloglog(b"hll").add(*(b"%d" % number for number in range(3000)))
    two.hyperloglog(b"hll").add(*(b"%d" % number for number in range(2000, 5000)))
    two.max(b"max").update(1)
    for key in (KEY, b"max", b"map", b"hll"):
        three[key] = b"string"
    estimate = 0
    exchange(one, two)
    estimate = one.hyperloglog(b"hll").count()
    # The changes come one by one to whoever has the string.
    exchange(three, one)
    notes, _ = take_notes(three)
    for key in (KEY, b"max", b"map", b"hll"):
        three[key] = b"over"
    for note in reversed(notes):
        assert note.content is not None
        assert three.reinstate(note.key, note.kind, note.content)
    exchange(one, three)
    for store in (one, three):
        assert sorted(store.set(KEY)) == [b"0", b"1", b"2"]
        assert store.max(b"max").value == 2
        assert dict(store.map(b"map")) == {b"f": b"6"}
        assert store.hyperloglog(b"hll").count() == estimate


def test_an_unknown_kind_is_refused() -> None:
    with pytest.raises(ValueError, match="must be one of set, map"):
        open_store(1).reinstate(KEY, "list")


@pytest.mark.slow
@given(st.sampled_from(RESTORABLE_KINDS), st.lists(st.tuples(st.binary(max_size=33), st.binary(max_size=49))))
@settings(max_examples=examples(300))
def test_whatever_is_taken_reaches_other_stores(kind: str, content: list[tuple[bytes, bytes]]) -> None:
    store, other = open_store(1), open_store(2)
    store[KEY] = b"1"
    try:
        store.reinstate(KEY, kind, content)
    except ProtocolError:
        assert store[KEY] == b"1"
    store[b"after"] = b"1"
    exchange(store, other)
    assert other.digest() == store.digest()
    assert other.kind(KEY) == store.kind(KEY)


@pytest.mark.parametrize("kind", WRITERS)
@pytest.mark.parametrize("anew", [False, True])
def test_what_goes_at_a_deadline_that_was_taken_away_elsewhere_comes_back(kind: str, anew: bool) -> None:
    """Until the upgrade is finalized, an expiry removes what it would otherwise hide."""
    one, two = stores_in_order(2)
    for store in (one, two):
        store.enable_lifetime_records(False)
    WRITERS[kind](one)
    before = shown(one, kind)
    one.expire(KEY, 1)
    exchange(one, two)
    assert two.persist(KEY)
    for store in (one, two):
        store.set_time(NOW_MS + 2000)
    if anew:
        WRITERS["flag" if kind == "set" else "set"](one)
    else:
        assert one.reap_expired(10) > 0
    exchange(one, two)
    assert take_notes(one)[0] == []
    (note,) = take_notes(two)[0]
    assert (note.rule, note.kind, note.value) == ("expiry", kind, None)
    assert note.content is not None
    assert one.reinstate(KEY, kind, note.content)
    exchange(one, two)
    assert shown(one, kind) == shown(two, kind) == before


def test_only_what_a_deadline_took_is_noted() -> None:
    one, two = stores_in_order(2)
    one.set(KEY).add(b"a")
    one.expire(KEY, 1)
    exchange(one, two)
    # The clock of the store that joins the removal is behind: nobody has moved the deadline.
    one.set_time(NOW_MS + 1200)
    assert one.reap_expired(10) > 0
    two.set_time(NOW_MS + 900)
    exchange(one, two)
    assert take_notes(two)[0] == []
    # All that stood there has been written again since the deadline was moved: the removal takes nothing.
    one.set(KEY).add(b"a")
    one.expire(KEY, 1)
    exchange(one, two)
    two.persist(KEY)
    two.set(KEY).remove(b"a")
    two.set(KEY).add(b"a")
    one.set_time(NOW_MS + 5000)
    two.set_time(NOW_MS + 5000)
    assert one.reap_expired(10) > 0
    exchange(one, two)
    assert take_notes(two)[0] == []
    assert set(one.set(KEY)) == set(two.set(KEY)) == {b"a"}
