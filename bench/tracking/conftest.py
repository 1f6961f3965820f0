"""The options, the builds and the report of `pytest bench/tracking`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from bench.tracking.comparison import TRIALS_MIN, Comparison, Round, Trial, alternate
from bench.tracking.workloads import Build, Workload
from tests.compat.releases import PREVIOUS_RELEASE, RELEASES, ROOT, build_release, package_path

# Never raised: against the previous release alone, losses within the tolerance would add up.
FIXED_BASELINE = "0.5"
INTERPRETERS = pytest.StashKey[dict[str, str]]()  # by build
COMPARISONS = pytest.StashKey[dict[str, dict[str, Comparison]]]()  # by baseline and row


class CandidateClock:
    """The timer for pytest-benchmark. Each trial advances it by the candidate's CPU seconds per operation."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def read(self) -> float:
        return self.seconds


CLOCK = CandidateClock()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tracking", "performance tracking; a BUILD is a release, a git revision or an interpreter")
    default = f"{PREVIOUS_RELEASE} and {FIXED_BASELINE}"
    group.addoption("--baseline", action="append", metavar="BUILD", help=f"may be repeated; default: {default}")
    group.addoption("--candidate", default=sys.executable, metavar="BUILD", help="default: this interpreter")
    group.addoption("--tolerance", type=float, default=5.0, metavar="PERCENT", help="default: %(default)s")


def interpreter_of(build: str) -> str:
    """The interpreter of a release, a git revision or a path. Releases and revisions are built once."""
    if build in RELEASES:
        return str(build_release(build))
    if Path(build).is_file() and os.access(build, os.X_OK):
        return str(Path(build).absolute())  # resolving the link would leave its virtual environment
    command = ["git", "rev-parse", "--verify", "--quiet", "--short=12", "--end-of-options", f"{build}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        raise pytest.UsageError(f"{build!r} is not a release ({', '.join(RELEASES)}), a git revision or an interpreter")
    return str(build_release(commit))


def baselines(config: pytest.Config) -> list[str]:
    return list(dict.fromkeys(config.option.baseline or (PREVIOUS_RELEASE, FIXED_BASELINE)))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "baseline" in metafunc.fixturenames:
        metafunc.parametrize("baseline", baselines(metafunc.config), scope="session")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if "track" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.benchmark(group="the candidate's CPU time per operation", timer=CLOCK.read))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build before the first row, while output is not captured and all CPUs may be used."""
    config = session.config
    if config.option.collectonly or not session.items:
        return
    # With the first, both builds would import the same code. With the second, only one might have bytecode.
    for name in ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    roles = {config.option.candidate: "candidate"} | dict.fromkeys(baselines(config), "baseline")
    config.stash[INTERPRETERS] = {build: interpreter_of(build) for build in roles}
    for role, python in zip(roles.values(), config.stash[INTERPRETERS].values(), strict=True):
        try:
            print(f"{role}: {package_path(python)}")
        except subprocess.CalledProcessError:
            raise pytest.UsageError(f"the {role}, {python}, cannot import everwrite") from None


@pytest.fixture(scope="session")
def one_cpu() -> Iterator[None]:
    """Keep this process and its children on one CPU, where a process that wakes up does not preempt another.

    A server then gets the same batches of requests in every round, and its CPU clock is exact when the client reads it.
    """
    cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cpus)})
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    yield
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    os.sched_setaffinity(0, cpus)


@pytest.fixture(scope="session")
def builds(pytestconfig: pytest.Config, baseline: str, one_cpu: None) -> Iterator[Callable[[int], list[Build]]]:
    """`builds(n)` is the baseline and the candidate for trial `n` of every row."""
    pythons = [pytestconfig.stash[INTERPRETERS][build] for build in (baseline, pytestconfig.option.candidate)]
    with ExitStack() as stack:
        yield cache(lambda _trial: [Build(python, stack) for python in pythons])


@pytest.fixture
def track(request: pytest.FixtureRequest, benchmark: Any, builds: Callable[[int], list[Build]]) -> Callable[..., None]:
    """`track(workload, method)` compares the builds, and fails the test if the candidate has regressed."""
    config, against = request.config, request.getfixturevalue("baseline")
    row = request.node.name.removeprefix("test_").replace(f"[{against}-", "[").removesuffix(f"[{against}]")

    def compare(workload: Workload, method: Callable[[Round, Round], Trial] = alternate) -> None:
        comparison = Comparison(1 + config.option.tolerance / 100)

        def add_trial() -> None:
            number = len(comparison.trials)
            baseline, candidate = builds(number)
            with ExitStack() as stack:
                # Neither build is always set up first.
                order = (candidate, baseline) if number % 2 else (baseline, candidate)
                rounds = {build: stack.enter_context(workload(build)) for build in order}
                trial = method(rounds[baseline], rounds[candidate])
            comparison.trials.append(trial)
            CLOCK.seconds += trial.candidate

        benchmark.pedantic(add_trial, rounds=TRIALS_MIN)
        while not comparison.decided:
            add_trial()
        config.stash.setdefault(COMPARISONS, {}).setdefault(against, {})[row] = comparison
        benchmark.extra_info.update(comparison.median._asdict(), trials=[each._asdict() for each in comparison.trials])
        if comparison.regressed:
            change = comparison.median.ratio - 1
            pytest.fail(f"{change:.1%} more CPU time; the tolerance is {config.option.tolerance:g}%", pytrace=False)

    return compare


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    for baseline, comparisons in config.stash.get(COMPARISONS, {}).items():
        terminalreporter.section(f"CPU microseconds per operation, against {baseline}")
        terminalreporter.write_line(f"{'row':28} {'baseline':>12} {'candidate':>12} {'change':>8}")
        for name, comparison in comparisons.items():
            verdict = "  REGRESSED" if comparison.regressed else ""
            terminalreporter.write_line(f"{name:28} {comparison}{verdict}", red=comparison.regressed)
