"""How much a test runs: a small seeded sample by default, the full count under `.ci/soak`."""

import hashlib
import os
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import pytest

SOAK = bool(os.environ.get("EVERWRITE_TEST_SOAK"))
# A soak's first pass runs every test, but with few seeds, so that it fits the budget.
FIRST_PASS = os.environ.get("EVERWRITE_TEST_SOAK") == "first"
# `.ci/soak` draws and prints it.
FIRST_SEED = int(os.environ.get("EVERWRITE_TEST_SEED") or 0)


def sized[T](sample: T, full: T) -> T:
    """`full` in a soak, otherwise `sample`."""
    return full if SOAK else sample


def brief[T](first: T, later: T) -> T:
    """`first` in a soak's first pass, otherwise `later`."""
    return first if FIRST_PASS else later


def examples(full: int) -> int:
    """The number of Hypothesis examples: `full` in a soak, otherwise a fifth, between 10 and 40."""
    return sized(min(full, max(10, full // 5), 40), full)


def seed_range(*bounds: int) -> range:
    """`range(*bounds)`, shifted to the seeds of this run."""
    fixed = range(*bounds)
    return range(FIRST_SEED + fixed.start, FIRST_SEED + fixed.stop, fixed.step)


def seeds(count: int, quick: int) -> list[Any]:
    """Up to `count` seeds as test parameters. The first `quick` are fixed; the others exist only in soaks, shifted."""
    fixed, new = range(min(quick, count)), seed_range(quick, count)
    if FIRST_PASS or not SOAK:
        # Without any seed, pytest would report the test as skipped.
        new = new[: 1 if FIRST_PASS or not fixed else 0]
    return [*fixed, *(pytest.param(seed, marks=pytest.mark.soak) for seed in new)]


def parts(count: int, size: int) -> range:
    """The offsets that split `count` seeds into tests of `size`. Only a soak's further passes have more than one."""
    return range(0, count if SOAK and not FIRST_PASS else size, size)


def tier(item: pytest.Item) -> str:
    """The fastest kind of run that includes the test."""
    return next((name for name in ("soak", "slow") if item.get_closest_marker(name)), "default")


def apply_samples(items: Iterable[pytest.Item]) -> None:
    """Move the cases beyond a test's `sample` mark to the next tier."""
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sample"):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        sizes = cases[0].get_closest_marker("sample").kwargs
        if not sizes or not sizes.keys() <= {"default", "slow"}:
            raise pytest.UsageError(f"{cases[0].nodeid}: the mark `sample` takes `default=N` or `slow=N`")
        # A hash spreads the sample over all parameters, and every run and worker picks the same cases.
        cases.sort(key=lambda case: hashlib.sha256(case.name.encode()).digest())
        for faster, slower in ("default", "slow"), ("slow", "soak"):
            if faster in sizes:
                for case in [each for each in cases if tier(each) == faster][sizes[faster] :]:
                    case.add_marker(slower)
