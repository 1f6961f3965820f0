"""How much a test runs: a small seeded sample by default, the full count under `.ci/soak`."""

import os
from typing import Any, TypeVar

import pytest

SOAK = bool(os.environ.get("EVERWRITE_TEST_SOAK"))
# `.ci/soak` draws and prints it.
FIRST_SEED = int(os.environ.get("EVERWRITE_TEST_SEED") or 0)

T = TypeVar("T")


def sized(sample: T, full: T) -> T:
    """`full` in a soak, otherwise `sample`."""
    return full if SOAK else sample


def examples(full: int) -> int:
    """The number of Hypothesis examples: `full` in a soak, otherwise a fifth, between 10 and 40."""
    return sized(min(full, max(10, full // 5), 40), full)


def seed_range(*bounds: int) -> range:
    """`range(*bounds)`, shifted to the seeds of this run."""
    fixed = range(*bounds)
    return range(FIRST_SEED + fixed.start, FIRST_SEED + fixed.stop, fixed.step)


def seeds(count: int, quick: int) -> list[Any]:
    """`count` seeds as test parameters. The first `quick` are fixed; the others run in soaks, shifted."""
    return [
        *range(min(quick, count)),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in seed_range(quick, count)),
    ]
