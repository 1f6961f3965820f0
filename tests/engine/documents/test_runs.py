"""Long arrays of numbers, which are stored as runs. test_histories.py compares them with single items at random."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.bindings.contents import add_content
from everwrite.bindings.discarded import take_notes
from everwrite.documents.operations import append, clear, delete, increment, insert, pop, put, trim
from everwrite.errors import JsonError, TooLargeError
from everwrite.server.commands.handlers.internal.loading import content_pages
from everwrite.types.json.json_access import read_text
from tests.support.documents import KEY, WITHOUT_RUNS, run, shown
from tests.support.native import copy_key, keep_notes
from tests.support.sampling import seeds, sized
from tests.support.stores import exchange, join_state, open_store, replayed, stream_changes

NOW_MS = 1_800_000_000_000
EDITS: list[tuple[Any, ...]] = [
    (put, "$.a[1]", {"x": 1}), (increment, "$.a[1]", 5), (pop, "$.a", 1), (append, "$.a", [7]),
    (put, "$.a", [0.5] * 70), (delete, "$"), (trim, "$.a", 256, 256), (insert, "$.a", 1, [8, 9]), (put, "$.a[2]", -1),
    (pop, "$.a"), (clear, "$.a"), (delete, "$.a"), (put, "$.a", "text"), (put, "$", {"a": [1] * 64}),
]  # fmt: skip


def elements(db: Database, key: bytes = KEY) -> int:
    return int(db.why(key)["substates"]["json"]["elements"])


def replicas(count: int, value: Any, **options: Any) -> list[Database]:
    stores = [open_store(number + 1, now_ms=NOW_MS + number, **options) for number in range(count)]
    run(stores[0], put, "$", value)
    exchange(*stores)
    return stores


@pytest.mark.parametrize(
    ("value", "count"),
    [
        ([1] * 63, 64),
        ([1] * 64, 2),
        ([10] + [1] * 256, 3),
        ([-0.0, 5e-324, 1.7976931348623157e308, 1e16, 1.0, 2**64 - 1, -(2**63), 0.1 + 0.2] * 192, 7),
        ([1] * 8192, 33),
        ([1] * 8193, 8194),
        *(([1] * 64 + [other], 66) for other in (True, None, "1", [])),
        ({"n" * 255: [1] * 64}, 66),
    ],
)
def test_which_arrays_are_runs(value: Any, count: int) -> None:
    (db,), (plain,) = replicas(1, value), replicas(1, value, **WITHOUT_RUNS)
    copy_key(db, KEY, b"copy")
    assert elements(db) == elements(db, b"copy") == count
    assert read_text(db, KEY) == read_text(db, b"copy") == read_text(plain, KEY)
    assert repr(db.json(KEY).find("$[0,1,2,-1,:9]")) == repr(plain.json(KEY).find("$[0,1,2,-1,:9]"))


def test_a_store_in_the_previous_format_writes_no_runs() -> None:
    (db,) = replicas(1, [1] * 64, **WITHOUT_RUNS)
    assert elements(db) == 65


@pytest.mark.slow
def test_the_items_of_runs_count_in_the_limits_of_a_write_and_a_read() -> None:
    document = open_store(1).json(KEY)
    document.set("$", [2**64] * 64)
    assert document.types("$[0]") == ["number"]
    with pytest.raises(JsonError, match="out of range"):
        document.set("$", [0.5] * 64 + [float("nan")])
    with pytest.raises(TooLargeError, match="1000000 values"):
        document.set("$", [[1] * 8000] * 125)
    document.set("$", [[1] * 8000] * 30)
    assert document.get() == [[1] * 8000] * 30
    with pytest.raises(TooLargeError, match="narrow it"):
        document.find(f"$[{','.join('*' * 40)}]")


@pytest.mark.slow
@pytest.mark.parametrize("by_state", [False, True])
def test_concurrent_edits_merge_as_those_of_single_items(by_state: bool) -> None:
    def outcome(edits: tuple[Any, ...], **options: Any) -> object:
        one, two = replicas(2, {"a": [*range(258)], "b": 0}, **options)
        keep_notes(one)
        feed = one.watch()
        run(one, *edits[0])
        run(two, *edits[1])
        if by_state:
            join_state(two, one, KEY)
        assert stream_changes(one, two) == stream_changes(two, one) == 0
        assert one.digest() == two.digest() == replayed(one).digest()
        assert one.verify().ok
        merged, notes = shown(one), [note.content for note in take_notes(one)[0]]
        events = [(each.op, each.value, each.elements) for each in feed.poll(0)]
        for content in notes:
            one.reinstate(KEY, "json", content)
        return merged, notes, events, shown(one)

    for edits in product(EDITS[: sized(6, len(EDITS))], repeat=2):
        assert outcome(edits) == outcome(edits, **WITHOUT_RUNS), edits


@pytest.mark.parametrize("edit", EDITS[:3])
def test_an_edit_that_overtakes_its_run_waits_for_it(edit: Any) -> None:
    (one, two), three = replicas(2, {"a": [*range(64)]}), open_store(3, now_ms=NOW_MS)
    run(two, *edit)
    assert stream_changes(two, three) == 1
    exchange(one, two, three)
    assert one.digest() == three.digest()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, 1))
def test_items_are_found_among_many_edits_of_two_stores(seed: int) -> None:
    random, stores = Random(seed), replicas(2, [*range(600)])
    for step in range(250):
        document = random.choice(stores).json(KEY)
        items = document.get()
        at = random.randrange(-len(items), len(items))
        assert (document.length(), document.find(f"$[{at}]")) == ([len(items)], [items[at]])
        assert document.find(f"$[{at}:{at + 9}]") == items[at : at + 9]
        match random.randrange(5):
            case 0:
                assert document.pop("$", at) == [items.pop(at)]
            case 1:
                items.insert(at, -step)
                document.insert("$", at, -step)
            case 2:
                items[at] += 0.5
                document.increment(f"$[{at}]", 0.5)
            case 3:
                items[at] = -step
                document.set(f"$[{at}]", -step)
            case _:
                exchange(*stores)
                continue
        assert document.get() == items
    document.trim("$", 1, 0)
    assert min(map(elements, stores)) == 1


def test_an_increment_outlives_the_run_that_has_lost() -> None:
    one, two = replicas(2, {})
    run(one, put, "$.a", [7] * 64)
    run(one, increment, "$.a[3]", 1)
    run(two, put, "$.a", [0])
    exchange(one, two)
    assert run(two, increment, "$.a[0]", 1) == [2]
    assert shown(two) == {"a": [2, 0]}


@pytest.mark.parametrize("earlier", [0, 40])
def test_an_item_counts_once_while_its_mask_is_on_the_way(earlier: int) -> None:
    one, two, late = replicas(3, [*range(600)])
    run(one, increment, f"$[:{earlier}]", 1)
    exchange(one, two, late)
    run(one, put, "$[300]", 0)
    exchange(one, two)
    run(two, increment, "$[300]", 1)
    stream_changes(two, late)
    assert late.json(KEY).length() == [len(shown(late))] == [600]
    assert late.json(KEY).find("$[599]") == [599]


@pytest.mark.slow
def test_an_item_counts_once_behind_any_number_of_inserted_ones() -> None:
    one, two, late = replicas(3, [*range(600)])
    one.json(KEY).insert("$", 0, *["new"] * 9000)
    exchange(one, two, late)
    run(one, put, "$[9300]", 0)
    exchange(one, two)
    run(two, increment, "$[9300]", 1)
    stream_changes(two, late)
    assert late.json(KEY).length() == [len(shown(late))] == [9600]
    assert late.json(KEY).find("$[9599]") == [599]


def test_an_item_counts_once_while_the_removal_of_its_run_is_on_the_way() -> None:
    one, two, three, late = replicas(4, [*range(100)])
    run(one, increment, "$[*]", 1)
    two.delete(KEY)
    exchange(one, two, three)
    run(three, increment, "$[:40]", 1)
    stream_changes(three, late)
    assert late.json(KEY).length() == [len(shown(late))] == [100]


@pytest.mark.parametrize("by_state", [False, True])
def test_a_renewal_brings_runs_back_as_they_were(by_state: bool) -> None:
    one, two = replicas(2, {"old": [*range(64)]})
    run(two, pop, "$.old", 0)
    one.expire(KEY, 10)
    exchange(one, two)
    one.persist(KEY)
    for edit in ((put, "$.new", [*range(64)]), (increment, "$.*[1]", 5), (put, "$.*[2]", None), (pop, "$.*")):
        run(one, *edit)
    expected, stored = shown(one), elements(one)
    for db in (one, two):
        db.set_time(NOW_MS + 20_000)
    two.map(KEY).increment(b"field")  # a write ends the lifetime at once
    two.map(KEY).pop(b"field")
    if by_state:
        join_state(two, one, KEY)
    exchange(one, two)
    one.run_repairs()
    exchange(one, two)
    assert shown(one) == shown(two) == expected
    assert elements(two) == stored


@pytest.mark.slow
def test_a_restore_in_parts_keeps_runs_and_their_edits() -> None:
    (db,), other = replicas(1, {"a": [[0.5] * 1536] * 20, "b": [*range(8000)]}), open_store(2)
    for edit in ((pop, "$.b", 1000), (increment, "$.b[1020:1030]", 1), (insert, "$.b", 2000, ["x" * 900_000] * 3)):
        run(db, *edit)
    for part in content_pages(db, KEY):
        add_content(other, KEY, part)
    assert read_text(other, KEY) == read_text(db, KEY)
    run(other, delete, "$.b")
    assert elements(other) == 2 + 20 * 7
