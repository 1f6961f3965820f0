"""How much a test runs: a small seeded sample by default, the full count under `.ci/soak`."""

import os
from typing import Any, TypeVar

import pytest

SOAK = bool(os.environ.get("EVERWRITE_TEST_SOAK"))

T = TypeVar("T")


def sized(sample: T, full: T) -> T:
    """`full` in a soak, otherwise `sample`."""
    return full if SOAK else sample


def examples(full: int) -> int:
    """The number of Hypothesis examples: `full` in a soak, otherwise a fifth, between 10 and 40."""
    return sized(min(full, max(10, full // 5), 40), full)


def seeds(count: int, quick: int) -> list[Any]:
    """`count` seeds as test parameters. Those after the first `quick` are marked `soak`."""
    return [pytest.param(seed, marks=() if seed < quick else pytest.mark.soak) for seed in range(count)]
