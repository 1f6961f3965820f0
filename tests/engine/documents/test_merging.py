"""Examples of the merge rules of JSON documents, with what the conflict journal gets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.bindings.discarded import take_notes
from everwrite.documents.operations import append, clear, delete, increment, insert, merge, multiply, pop, put
from everwrite.types.json.json_access import read_text
from everwrite.types.json.json_text import parse_json
from tests.support.documents import KEY, run, shown
from tests.support.native import keep_notes
from tests.support.stores import exchange, join_state, open_store, replayed, stream_changes

NOW_MS = 1_800_000_000_000


def concurrently(start: Any, earlier: Sequence[Any], later: Sequence[Any]) -> tuple[Database, Database]:
    """Two stores that have each made one edit of a document, and have merged them."""
    one, two = open_store(1, now_ms=NOW_MS), open_store(2, now_ms=NOW_MS + 100)
    keep_notes(one)
    if start is not None:
        run(one, put, "$", start)
    exchange(one, two)
    run(one, *earlier)
    run(two, *later)
    assert stream_changes(one, two) == stream_changes(two, one) == 0
    assert read_text(one, KEY) == read_text(two, KEY) == read_text(replayed(one), KEY)
    assert one.digest() == two.digest()
    return one, two


@pytest.mark.parametrize(
    ("start", "earlier", "later", "merged"),
    [
        ({"a": 1, "b": 1}, (put, "$.a", 2), (put, "$.b", 3), {"a": 2, "b": 3}),
        ({}, (put, "$.a", 1), (merge, "$", {"b": {"c": 2}}), {"a": 1, "b": {"c": 2}}),
        ({"n": 10}, (increment, "$.n", 1), (increment, "$.n", 2), {"n": 13}),
        ({"n": 0}, (increment, "$.n", 0.1), (increment, "$.n", 0.2), {"n": 0.3}),
        ({"n": 10}, (increment, "$.n", 1), (put, "$.n", 50), {"n": 51}),
        ({"n": 10}, (increment, "$.n", 1), (multiply, "$.n", 2), {"n": 21}),
        ({"n": 10}, (increment, "$.n", 1), (delete, "$.n"), {"n": 1}),
        ([0], (append, "$", [1, 2]), (append, "$", [3, 4]), [0, 1, 2, 3, 4]),
        ([0, 9], (insert, "$", 1, [1, 2]), (insert, "$", 1, [3, 4]), [0, 1, 2, 3, 4, 9]),
        (["a", "b"], (insert, "$", 0, ["new"]), (put, "$[1]", "B"), ["new", "a", "B"]),
        ([1, 2, 3], (pop, "$"), (pop, "$"), [1, 2]),
        ([1, 2], (append, "$", [3]), (clear, "$"), [3]),
        ({"a": {"x": 1, "y": 2}}, (put, "$.a.x", 5), (delete, "$.a"), {"a": {"x": 5}}),
        ({"a": {"x": 1, "y": 2}}, (put, "$.a.x", 5), (put, "$.a", {"z": 3}), {"a": {"x": 5, "z": 3}}),
        ({"a": [{"id": 1}]}, (put, "$.a[0].x", 5), (put, "$.a", [{"id": 2}]), {"a": [{"x": 5}, {"id": 2}]}),
        ({"a": [{"x": 1}], "b": 2}, (put, "$.a[0].x", 5), (delete, "$"), {"a": [{"x": 5}]}),
    ],
)
def test_both_edits_survive(start: Any, earlier: Any, later: Any, merged: Any) -> None:
    for edits in ((earlier, later), (later, earlier))[: 1 if isinstance(start, list) else 2]:
        one, _ = concurrently(start, *edits)
        assert shown(one) == merged
        assert take_notes(one) == ([], 0)


@pytest.mark.parametrize(
    ("start", "path"), [(None, "$"), (7, "$"), ({}, "$.new"), ({"new": None}, "$.new"), ({}, "$"), ({"new": 1}, "$")]
)
def test_merges_that_create_one_object_keep_all_members(start: Any, path: str) -> None:
    earlier = {"new": {"a": 1, "deep": {"x": [1]}, "both": 1}, "empty": {}}
    later = {"new": {"b": 2, "deep": {"y": 2}, "both": 2}}
    one, _ = concurrently(start, (merge, path, earlier), (merge, path, later))
    merged = {"new": {"a": 1, "b": 2, "deep": {"x": [1], "y": 2}, "both": 2}, "empty": {}}
    assert shown(one) == (merged if path == "$" else {"new": merged})


@pytest.mark.parametrize(
    ("start", "path", "loser", "winner", "winner_text"),
    [
        ({"a": 1}, "$.a", "lost", "won", b'"won"'),
        ({}, "$.a", {"x": 1, "y": [2]}, {"x": 3, "z": 4}, b"{...}"),
        ({"a": [0]}, "$.a[0]", [1, 2, 3], [4], b"[...]"),
        (None, "$", {"a": 1}, {"b": 2}, b"{...}"),
    ],
)
def test_the_last_writer_wins_and_the_loser_can_be_reinstated(
    start: Any, path: str, loser: Any, winner: Any, winner_text: bytes
) -> None:
    one, two = concurrently(start, (put, path, loser), (put, path, winner))
    alone = open_store(3)
    for value in (winner, loser):
        run(alone, put, "$", start)
        run(alone, put, path, value)
        assert shown(one) == shown(two) == shown(alone)
        if value is winner:
            (note,), _ = take_notes(one)
            assert (note.rule, note.kind, note.value) == ("lww", "json", winner_text)
            assert (note.loser[0], parse_json(note.loser_value)) == (one.origin, loser)
            assert two.reinstate(KEY, "json", note.content)
            exchange(one, two)


@pytest.mark.parametrize(
    ("edit", "lost", "restored"),
    [
        ((put, "$.a.x", [5]), [5], {"x": [5]}),
        ((increment, "$.a.x", 5), 5, {"x": 5}),
        ((append, "$.a.items", [1, [2]]), 1, {"items": [1, [2]]}),
    ],
)
def test_an_edit_inside_a_value_that_changes_its_type_is_journalled(edit: Any, lost: Any, restored: Any) -> None:
    start, retype = {"a": {"x": 1, "items": []}}, (put, "$.a", "text")
    # The store that has made the edit notes the container, and the others note each edit as it arrives.
    for edits, value in (((edit, retype), restored), ((retype, edit), lost)):
        one, _ = concurrently(start, *edits)
        (note,), _ = take_notes(one)
        assert (shown(one), parse_json(note.loser_value)) == ({"a": "text"}, value)
        assert one.reinstate(KEY, "json", note.content)
        assert shown(one) == {"a": restored}


@pytest.mark.parametrize("winner", ["null", "a string key"])
def test_the_notes_of_many_lost_edits_have_one_edit_each(winner: str) -> None:
    one, two = concurrently({"a": []}, *[(clear, "$.a")] * 2)
    for number in range(50):
        run(two, append, "$.a", [{"n": number}])
    one.set_time(NOW_MS + 1000)
    run(one, put, "$.a", None) if winner == "null" else one.put(KEY, b"text")
    stream_changes(two, one)
    notes, _ = take_notes(one)
    assert [parse_json(text) for note in notes[1:] for _, text in note.content] == [{"n": n} for n in range(1, 50)]
    one.delete(KEY)
    for note in notes:
        one.reinstate(KEY, "json", note.content)
    assert sorted(item["n"] for item in shown(one)["a"]) == [*range(50)]


def test_a_loser_that_is_too_large_is_noted_without_its_value() -> None:
    one, _ = concurrently({}, (put, "$.a", "x" * (2 << 20)), (put, "$.a", 1))
    (note,), _ = take_notes(one)
    assert (note.value, note.loser_value, note.content) == (b"1", None, None)


def test_an_edit_of_a_large_document_logs_as_much_as_one_of_a_small_one() -> None:
    def logged(count: int) -> int:
        db = open_store(1, now_ms=NOW_MS)
        run(db, put, "$", {"items": [{"n": number} for number in range(count)]})
        applied = db.applied
        run(db, put, "$.items[4].n", "new")
        run(db, increment, "$.items[3].n", 1)
        run(db, insert, "$.items", 2, [1])
        return sum(map(len, db.changes(applied)))

    assert logged(3000) == logged(10)


@pytest.mark.parametrize("path", ["$", "$.a"])
def test_removed_values_are_collected(path: str) -> None:
    start = {"a": {"n": 0, "items": [None] * 300, "run": [0] * 300}, "b": 1}
    one, two = concurrently(start, *[(increment, "$.a.n", 1)] * 2)
    run(one, pop, "$.a.run")
    assert run(two, delete, path) == 1
    for _ in range(2):
        exchange(one, two)
        one.report()
        two.report()
    exchange(one, two)
    for db in (one, two):
        db.collect([one.store_id, two.store_id])
        db.compact()
        # Two reports, and the head, root and other member of a document that is left.
        assert db.stats()["table_entries"] == 2 + 3 * (path != "$")
        assert db.verify().ok


@pytest.mark.parametrize("reaped", [False, True])
@pytest.mark.parametrize("refill", [None, {"items": [9]}])
@pytest.mark.parametrize("by_state", [False, True])
def test_an_expiry_that_missed_a_new_ttl_is_undone_unless_the_document_was_replaced(
    reaped: bool, refill: Any, by_state: bool
) -> None:
    value = {"n": 1, "items": [1, {"deep": None}]}
    one, two = concurrently(value, *[(increment, "$.n", 1)] * 2)
    one.expire(KEY, 10)
    exchange(one, two)
    one.persist(KEY)
    for db in (one, two):
        db.set_time(NOW_MS + 20_000)
    if reaped:
        two.map(KEY).increment(b"field")  # a write ends the lifetime at once
        two.map(KEY).pop(b"field")
    if refill:
        run(two, put, "$", refill)
    if by_state:
        join_state(two, one, KEY)
    exchange(one, two)
    one.run_repairs()
    exchange(one, two)
    assert shown(one) == shown(two) == (refill or value | {"n": 3})
