"""The checker of registers, beside trying all orders."""

from __future__ import annotations

import math
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.reference.linearizability import Operation, violation


def write(value: str, start: float, end: float) -> Operation:
    return Operation(True, value, start, end)


def read(value: str | None, start: float, end: float) -> Operation:
    return Operation(False, value, start, end)


BAD = {
    "a stale read": [write("a", 0, 1), write("b", 2, 3), read("a", 4, 5)],
    "a lost write": [write("a", 0, 1), read(None, 2, 3)],
    "a write that is seen, gone, and seen again": [write("a", 0, 9), write("b", 0, 9), *(
        read(value, at, at + 0.5) for at, value in enumerate("aba", 1)
    )],
    "a write that is done twice": [write("a", 0, 9), write("b", 0, 1), read("a", 2, 3), read("b", 4, 5)],
    "a value from nowhere": [read("a", 0, 1)],
    "a read before the write": [read("a", 0, 1), write("a", 2, 3)],
    "a write that nobody saw between two reads": [write("a", 0, 1), read("a", 2, 3), write("b", 4, 5), read("a", 6, 7)],
    "what was there at first comes back": [write("a", 0, 1), read("a", 2, 3), read(None, 4, 5)],
}  # fmt: skip


@pytest.mark.parametrize("what", BAD)
def test_what_cant_be_is_found(what: str) -> None:
    assert violation(BAD[what]) is not None


def test_a_write_of_unknown_outcome_may_be_done_late_or_never() -> None:
    assert violation([write("a", 0, math.inf), read(None, 1, 2), read("a", 3, 4)]) is None
    assert violation([write("a", 0, math.inf), write("b", 1, 2), read("b", 3, 4)]) is None
    assert violation([write("a", 0, math.inf), read("a", 1, 2), read(None, 3, 4)]) is not None


def explained(history: list[Operation]) -> bool:
    """Whether some order of the operations explains what they saw."""
    unknown = [each for each in history if each.end == math.inf]
    for dropped in range(1 << len(unknown)):
        kept = [each for each in history if each not in unknown or not dropped >> unknown.index(each) & 1]
        for order in permutations(kept):
            value: object = None
            latest = -math.inf
            for each in order:
                if each.end < latest or (not each.writes and each.value != value):
                    break
                value, latest = each.value, max(latest, each.start)
            else:
                return True
    return False


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    moments = iter(draw(st.permutations(range(12))))
    history = []
    for value in "abc"[: draw(st.integers(0, 3))]:
        start, end = sorted((next(moments), next(moments)))
        history.append(write(value, start, math.inf if draw(st.booleans()) else end))
    for _ in range(draw(st.integers(0, 3))):
        start, end = sorted((next(moments), next(moments)))
        history.append(read(draw(st.sampled_from([None, "a", "b", "c"])), start, end))
    return history


@given(histories())
def test_it_agrees_with_trying_all_orders(history: list[Operation]) -> None:
    assert (violation(history) is None) == explained(history)
