"""Lookups in the callers of a batch."""

import random

from everwrite.server.requests.reactor.callers import CallerRuns, sole_caller

RUNS = b"\x1e\x01a\x14\x01b\x0a\x01c"


def test_the_order_of_lookups_does_not_matter() -> None:
    runs, callers = CallerRuns(RUNS), [b"", *[b"c"] * 10, *[b"b"] * 10, *[b"a"] * 15]
    for tail in [*range(35, -1, -1), *random.Random(0).choices(range(36), k=500)]:
        assert runs.at(tail) == callers[tail]


def test_an_unknown_tail_finds_only_a_sole_caller() -> None:
    assert CallerRuns(sole_caller(b"node client")).at() == b"node client"


def test_truncated_runs_name_no_wrong_caller() -> None:
    runs = CallerRuns(RUNS[:-1])
    assert [runs.at(tail) for tail in (25, 5, 5, 25)] == [b"a", b"", b"", b"a"]
