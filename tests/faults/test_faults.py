"""One storage call of a run fails, whichever it is: success or a clear error, and nothing acknowledged is lost."""

from __future__ import annotations

import errno

import pytest

import everwrite
from everwrite.types.table import TYPE_NAMES
from tests.faults.full_disk import fill_disk
from tests.faults.matrix import FAULTS, Broken, FaultyRun, Saboteur, count_calls, fail_every_call, make_fault_steps
from tests.faults.script import Run, Step, make_options
from tests.reference.dictionary import State, apply_to, kind_of
from tests.support.sampling import brief, seed_range, sized

STEPS = 48


@pytest.mark.slow
def test_a_sample_of_calls_may_fail() -> None:
    counts = fail_every_call(1, "always", STEPS, stride=13)
    assert all(counts[f"{operation} failed"] for operation in ("create", "write", "sync", "rename", "read"))
    assert counts["runs with errors"] > counts["runs"] / 2


@pytest.mark.soak
@pytest.mark.parametrize("durability", ["always", "os"])
def test_any_call_may_fail(durability: str) -> None:
    counts = fail_every_call(1, durability, STEPS)
    calls = count_calls(1, durability, STEPS)
    for operation, number in calls.items():
        # Every call was made to fail, in every way that it can.
        assert counts[f"{operation} failed"] == number * len(FAULTS[operation])
    assert {"create", "open", "write", "sync", "rename", "unlink", "sync_dir", "read"} <= calls.keys()
    assert counts["runs with errors"] > counts["runs"] / 2


@pytest.mark.soak
@pytest.mark.parametrize("durability", ["always", "interval", "os"])
def test_any_call_may_fail_in_many_runs(durability: str) -> None:
    for seed in seed_range(200, 202):
        fail_every_call(seed, durability, 80, stride=brief(101, 2))


@pytest.mark.parametrize("durability", ["always", pytest.param("os", marks=pytest.mark.soak)])
@pytest.mark.slow
def test_a_full_disk_refuses_writes_and_nothing_else(durability: str) -> None:
    counts = fill_disk(1, durability, 60, stride=sized(2, 1))
    assert counts["runs"] > 20
    assert counts["runs with refusals"] > counts["runs"] / 2


@pytest.mark.soak
@pytest.mark.parametrize("durability", ["always", "interval", "os"])
def test_a_full_disk_in_many_runs(durability: str) -> None:
    for seed in seed_range(300, 303):
        fill_disk(seed, durability, 80, stride=brief(23, 1))
        fill_disk(seed, durability, 80, stride=brief(23, 1), error=errno.EMFILE)


@pytest.mark.parametrize(("durability", "error"), [("always", errno.EMFILE), ("os", errno.ENFILE)])
@pytest.mark.slow
def test_a_lack_of_descriptors_refuses_writes_and_nothing_else(durability: str, error: int) -> None:
    counts = fill_disk(1, durability, 60, stride=sized(3, 1), error=error)
    assert counts["runs"] > 10
    assert counts["runs with refusals"] > counts["runs"] / 3


def test_the_run_that_faults_are_put_into_has_every_kind() -> None:
    state: State = {}
    for step in make_fault_steps(1, STEPS):
        if step.operation is not None:
            apply_to(state, step.operation)
    assert set(map(kind_of, state.values())) == set(TYPE_NAMES)


@pytest.mark.slow
def test_a_store_that_hides_a_failure_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check itself: were a failed write or sync answered as done, a power loss would show it."""
    do = Run.do

    def lie(self: Run, step: Step) -> None:
        try:
            do(self, step)
        except everwrite.StorageError:
            return

    monkeypatch.setattr(Run, "do", lie)
    steps = make_fault_steps(1, STEPS)
    noticed = 0
    for at in range(1, count_calls(1, "always", STEPS)["sync"]):
        try:
            FaultyRun(steps, make_options(1, "always"), Saboteur("sync", 5, at), "power").go()
        except Broken:
            noticed += 1
    assert noticed > STEPS / 4
