"""Five regions write the same set and the same counter, whatever happens to them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.merge_soak import FAULTS, REGIONS, Operation, judge, run
from tests.cluster.processes import running_lab


@pytest.mark.soak
def test_five_regions_lose_and_invent_nothing(tmp_path: Path) -> None:
    with running_lab(tmp_path, regions=REGIONS) as lab:
        for number, fault in enumerate(FAULTS):
            operations, faults = run(lab, number, fault)
            assert not faults, (fault, faults)
            assert operations > 100


def add(element: bytes, at: float, done: bool | None = True, region: str = "a") -> Operation:
    return Operation(region, "add", element, at, at + 0.5, done)


def count(amount: int, at: float, done: bool | None = True) -> Operation:
    return Operation("a", "count", amount, at, at + 0.5, done)


def read(*elements: bytes, at: float, region: str = "a") -> Operation:
    return Operation(region, "set", frozenset(elements), at, at + 0.5)


GOOD = [add(b"x", 0), read(b"x", at=1), add(b"y", 2, None), add(b"z", 3, False), count(5, 4), count(-7, 5, None)]


@pytest.mark.parametrize(
    ("more", "elements", "value", "fault"),
    [
        ([], [b"x"], 5, ""),
        ([], [b"x", b"y"], -2, ""),
        ([read(b"x", at=9, region="b"), read(at=1, region="b")], [b"x"], 5, "no longer shows"),
        ([read(at=6)], [b"x"], 5, "lacks"),
        ([read(b"x", b"new", at=6)], [b"x"], 5, "which nobody wrote"),
        ([Operation("a", "sum", 6, 6, 7)], [b"x"], 5, "which no amounts make"),
        ([], [b"y"], 5, "lost"),
        ([], [b"x", b"z"], 5, "invented"),
        ([], [b"x"], 10, "too high"),
    ],
)
def test_the_judge_tells_good_from_bad(more: list[Operation], elements: list[bytes], value: int, fault: str) -> None:
    final = (frozenset(elements), value)
    faults = judge([*GOOD, *more], {"a": final, "b": final}, killed=False)
    assert (fault in faults[0]) if fault else not faults
    assert judge(GOOD, {"a": final, "b": (frozenset(), value)}, killed=False) == [
        "the regions don't show the same in the end"
    ]
