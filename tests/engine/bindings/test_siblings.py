"""Buckets whose values are kept when they are written concurrently, and what joins note of what they discard."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import everwrite
from everwrite.api.database import Database
from everwrite.bindings.discarded import notes_bytes, take_notes
from everwrite.errors import Behind, ConfigError, NotAnIntegerError, SiblingsError, TooManySiblingsError, WrongTypeError
from tests.reference.oracle import Effect
from tests.reference.siblings import policy_write, siblings_left
from tests.reference.vocabulary import Dot
from tests.support.native import keep_notes
from tests.support.sampling import examples
from tests.support.stores import open_store

POLICIES = {b"s:": "siblings", b"s:lww:": "lww", b"c:": "custom"}
KEY = b"s:1"


def stores(count: int = 2, policies: Mapping[bytes, str] = POLICIES) -> list[Database]:
    """Stores in memory that know the same buckets."""
    made = [open_store(number) for number in range(1, count + 1)]
    for store in made:
        store.set_policies(policies)
        keep_notes(store)
    return made


def exchange(*those: Database) -> None:
    """Have each of them get what the others have."""
    for one, other in itertools.permutations(those, 2):
        everwrite.sync(one, other)


def values(store: Database, key: bytes = KEY) -> list[bytes]:
    return sorted(each.value for each in store.siblings(key).values)


def test_what_is_written_concurrently_stays_until_somebody_has_seen_it() -> None:
    one, two, three = stores(3)
    one[KEY], two[KEY] = b"a", b"b"
    exchange(one, two, three)
    for store in (one, two, three):
        assert values(store) == [b"a", b"b"]
        with pytest.raises(SiblingsError, match="several values"):
            store[KEY]
    before = one.siblings(KEY).context
    two[KEY] = b"c"  # this store has seen both
    one.resolve(KEY, b"ab", before)
    exchange(one, two, three)
    assert values(three) == [b"ab", b"c"]
    # Whoever writes with an old context again and again replaces what he has written himself only if he saw it.
    three.resolve(KEY, b"d", three.siblings(KEY).context)
    exchange(one, two, three)
    assert [store[KEY] for store in (one, two, three)] == [b"d"] * 3
    assert [take_notes(store) for store in (one, two, three)] == [([], 0)] * 3


def test_why_names_all_of_them() -> None:
    one, two = stores()
    one.set_policies({})
    one[KEY], two[KEY] = b"a", b"b"
    exchange(one, two)
    one.set_policies(POLICIES)
    for store in (one, two):
        found = store.why(KEY)
        assert (found["type"], sorted(found["value"])) == ("multi", [b"a", b"b"])
        assert found["rule"].startswith("multi-value register")


def test_values_that_are_the_same_are_one() -> None:
    one, two = stores()
    one[KEY] = two[KEY] = b"same"
    exchange(one, two)
    assert (one[KEY], len(one.siblings(KEY).values)) == (b"same", 2)


def test_deletes_and_deadlines_work_as_for_other_keys() -> None:
    one, two = stores()
    one.put(KEY, b"a", ttl=10)
    assert 9 < (one.ttl(KEY) or 0) <= 10
    one[KEY] = b"b"
    assert one.ttl(KEY) is None
    exchange(one, two)
    del one[KEY]
    two[KEY] = b"c"
    exchange(one, two)
    assert (one[KEY], two[KEY]) == (b"c", b"c")
    del two[KEY]
    exchange(one, two)
    assert one.get(KEY) is None
    assert one.siblings(KEY).values == ()


def test_a_policy_may_change_at_any_time() -> None:
    one, two = stores(policies={})
    one[KEY] = b"old"
    exchange(one, two)
    one.set_policies(POLICIES)
    # One region knows of the new policy, the other doesn't yet.
    one[KEY], two[KEY] = b"a", b"b"
    exchange(one, two)
    two.set_policies(POLICIES)
    assert values(one) == values(two) == [b"a", b"b"]
    one.resolve(KEY, b"ab", one.siblings(KEY).context)
    exchange(one, two)
    assert two[KEY] == b"ab"
    one.set_policies({})
    assert one[KEY] == b"ab"
    one[KEY], two[KEY] = b"x", b"y"
    exchange(one, two)
    assert one[KEY] in (b"x", b"y")
    with pytest.raises(ConfigError, match="must be one of lww"):
        one.set_policies({b"a": "newest"})


def test_who_never_looks_is_stopped_in_the_end() -> None:
    [one] = stores(1)
    one[KEY] = b"0"
    context = one.siblings(KEY).context
    for number in range(1, 101):
        one.resolve(KEY, b"%d" % number, context)
    with pytest.raises(TooManySiblingsError):
        one.resolve(KEY, b"one more", context)
    assert len(one.siblings(KEY).values) == 100
    assert one.statistics()["siblings_unseen"] == 51  # those that left 50 to 99, and the one that was refused
    one.resolve(KEY, b"the one", one.siblings(KEY).context)
    assert one[KEY] == b"the one"


def test_other_types_are_as_they_were() -> None:
    [one] = stores(1)
    one.set(KEY).add(b"x")
    for call in (lambda: one.siblings(KEY), lambda: one.resolve(KEY, b"a", {}), lambda: one[KEY]):
        with pytest.raises(WrongTypeError):
            call()
    one.counter(b"s:n").increment(5)
    assert one[b"s:n"] == b"5"
    plain = open_store(9)
    plain.multi(b"m").set(b"v")
    with pytest.raises(WrongTypeError):
        plain[b"m"]


STEPS = st.lists(
    st.tuples(
        st.integers(0, 2),
        st.sampled_from(("write", "resolve", "delete", "sync", "sync", "policy", "collect", "restart")),
        st.integers(0, 2),
    ),
    max_size=30,
)


def check_siblings(steps: list[tuple[int, str, int]]) -> None:
    """What three stores show, whatever happens, is what a model says that knows of each write what it had seen."""
    those = stores(3)
    writes: dict[Dot, Effect] = {}
    has = [frozenset[Dot]()] * 3
    contexts: list[tuple[Mapping[int, int], frozenset[Dot]]] = [({}, frozenset())] * 3
    keeps = [True] * 3

    def note(at: int, value: bytes | None, seen: frozenset[Dot], *, kept: bool) -> None:
        dot = Dot(those[at].last_timestamp, those[at].origin)
        writes[dot] = policy_write(KEY, value, dot, seen, kept=kept)
        has[at] |= {dot}

    for number, (at, what, other) in enumerate(steps, 1):
        store = those[at]
        if what == "sync" and at != other:
            everwrite.sync(store, those[other])
            has[at] = has[other] = has[at] | has[other]
            contexts[at] = store.siblings(KEY).context, has[at]
        elif what == "collect":
            # All have everything, so what is behind that may be forgotten.
            exchange(*those)
            has = [has[0] | has[1] | has[2]] * 3
            for each in those:
                each.raise_horizon(those[0].applied)
                each.compact()
        elif what == "restart":
            store.close()
            those[at] = open_store(at + 1, files=store.files, policies=POLICIES if keeps[at] else {})
        elif what == "policy":
            keeps[at] = not keeps[at]
            store.set_policies(POLICIES if keeps[at] else {})
        elif what == "delete":
            if store.siblings(KEY).values:
                store.delete(KEY)
                note(at, None, has[at], kept=False)
        elif what == "resolve":
            context, seen = contexts[at]
            store.resolve(KEY, b"%d" % number, context)
            note(at, b"%d" % number, seen, kept=True)
        elif what == "write":
            store[KEY] = b"%d" % number
            note(at, b"%d" % number, has[at], kept=keeps[at])
        for each, mine in zip(those, has, strict=True):
            wanted = siblings_left([writes[dot] for dot in mine])
            assert values(each) == sorted(effect.values[0] for effect in wanted)


@pytest.mark.slow
@given(STEPS)
def test_siblings_are_the_writes_that_nobody_has_seen(steps: list[tuple[int, str, int]]) -> None:
    check_siblings(steps)


@pytest.mark.soak
@settings(max_examples=examples(5000))
@given(STEPS)
def test_siblings_are_the_writes_that_nobody_has_seen_in_many_runs(steps: list[tuple[int, str, int]]) -> None:
    check_siblings(steps)


def test_what_a_join_discards_is_noted_with_its_value() -> None:
    one, two = stores(policies={})
    one[b"k"], two[b"k"] = b"first", b"second"
    one[b"deleted"] = b"x"
    exchange(one, two)
    take_notes(one)
    take_notes(two)
    one[b"deleted"] = b"y"
    del two[b"deleted"]
    one[b"type"] = b"text"
    two.set(b"type").add(b"x")
    exchange(one, two)
    for store in (one, two):
        assert notes_bytes(store) > 0
        notes, left_out = take_notes(store)
        assert left_out == 0
        found = {note.key: note for note in notes}
        assert {each.value for each in (found[b"deleted"],)} | {found[b"deleted"].loser_value} == {b"y", None}
        assert (found[b"type"].rule, found[b"type"].winner[0] != found[b"type"].loser[0]) == ("type", True)
        assert notes_bytes(store) == 0
    assert take_notes(one) == ([], 0)


def test_every_loser_is_noted_on_both_sides() -> None:
    one, two = stores(policies={})
    for number in range(1000):
        one[b"%d" % number], two[b"%d" % number] = b"one %d" % number, b"two %d" % number
    exchange(one, two)
    for store in (one, two):
        notes, _ = take_notes(store)
        assert {note.key: {note.value, note.loser_value} for note in notes} == {
            b"%d" % number: {b"one %d" % number, b"two %d" % number} for number in range(1000)
        }
        assert all(store[note.key] == note.value for note in notes)


def test_a_context_that_a_store_lacks_some_of_is_refused() -> None:
    one, two, three = stores(3)
    one[KEY], two[KEY] = b"a", b"b"
    exchange(one, two)
    context = one.siblings(KEY).context
    with pytest.raises(Behind, match="lacks some"):
        three.resolve(KEY, b"ab", context)
    exchange(one, three)
    three.resolve(KEY, b"ab", context)
    exchange(one, two, three)
    assert values(two) == [b"ab"]


def test_a_write_without_a_deadline_takes_an_older_one_away() -> None:
    one, two = stores()
    one.put(KEY, b"for a moment", ttl=5)
    two[KEY] = b"for good"
    exchange(one, two)
    assert (one.ttl(KEY), two.ttl(KEY)) == (None, None)


@pytest.mark.parametrize("ending", ["deleted", "expired"])
@pytest.mark.parametrize("ttl", [None, 50])
def test_a_key_that_had_a_ttl_is_written_anew_with_its_own(ending: str, ttl: int | None) -> None:
    one, two = stores()
    one.set_time(1000)
    one.put(KEY, b"old", ttl=0.1 if ending == "expired" else 10)
    if ending == "deleted":
        del one[KEY]
    for store in (one, two):
        store.set_time(2000)
    one.put(KEY, b"new", ttl=ttl)
    exchange(one, two)
    assert [(values(store), store.ttl(KEY)) for store in (one, two)] == [([b"new"], ttl)] * 2


def test_a_context_has_to_cover_increments_too() -> None:
    [one] = stores(1)
    one.counter(KEY).increment(5)
    one.resolve(KEY, b"x", {})
    assert values(one) == [b"5", b"x"]
    one.resolve(KEY, b"y", one.siblings(KEY).context)
    assert values(one) == [b"y"]


def test_what_has_expired_is_no_sibling() -> None:
    [one] = stores(1)
    one.set_policies({})
    one.set_time(1000)
    one.put(KEY, b"old", ttl=0.1)
    one.set_time(2000)
    one.set_policies(POLICIES)
    one.resolve(KEY, b"new", {})
    assert (one[KEY], one.ttl(KEY)) == (b"new", None)


def test_a_value_can_be_counted_on_with() -> None:
    one, two = stores()
    one[KEY] = b"5"
    exchange(one, two)
    assert one.counter(KEY).increment(2) == 7
    assert two.counter(KEY).increment(3) == 8
    exchange(one, two)
    assert one[KEY] == two[KEY] == b"10"
    one[KEY] = b"text"
    with pytest.raises(NotAnIntegerError):
        one.counter(KEY).increment()


def test_siblings_are_where_other_values_are() -> None:
    one, two = stores()
    one[KEY], one[b"plain"] = b"a", b"p"
    with one.snapshot() as before:
        assert (list(one), dict(one.scan()), len(one)) == ([b"plain", KEY], {b"plain": b"p", KEY: b"a"}, 2)
        two[KEY] = b"b"
        exchange(one, two)
        assert (before[KEY], dict(before.scan())) == (b"a", {b"plain": b"p", KEY: b"a"})
    assert (sorted(one), len(one), KEY in one) == ([b"plain", KEY], 2, True)
    with pytest.raises(SiblingsError):
        dict(one.scan())
    with pytest.raises(SiblingsError):
        one.get_many([b"plain", KEY])


def unfinalized() -> list[Database]:
    """Two stores whose expiry removes what it would otherwise hide."""
    made = stores(policies={})
    for store in made:
        store.enable_lifetime_records(False)
    return made


def test_a_deadline_that_was_taken_away_elsewhere_is_a_conflict() -> None:
    one, two = unfinalized()
    one.put(b"k", b"v", ttl=1)
    exchange(one, two)
    two.persist(b"k")
    one.set_time(one.now_ms() + 2000)
    assert one.reap_expired(10) == 1
    two.set_time(one.now_ms())
    exchange(one, two)
    notes, _ = take_notes(two)
    assert [(note.rule, note.loser_value, note.value) for note in notes] == [("expiry", b"v", None)]
    assert one.get(b"k") == two.get(b"k")


@pytest.mark.parametrize("base", [b"", b"10"])
def test_a_counter_that_goes_at_such_a_deadline_is_noted_with_its_sum(base: bytes) -> None:
    one, two = unfinalized()
    if base:
        one.put(b"k", base)
    one.counter(b"k").increment(5)
    one.expire(b"k", 1)
    exchange(one, two)
    two.persist(b"k")
    one.set_time(one.now_ms() + 2000)
    assert one.reap_expired(10) == 1
    two.set_time(one.now_ms())
    exchange(one, two)
    notes, _ = take_notes(two)
    assert [(note.rule, note.loser_value, note.value) for note in notes] == [("expiry", b"15" if base else b"5", None)]
