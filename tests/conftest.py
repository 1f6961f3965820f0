"""What holds for every test: settings of Hypothesis, and a guard against what a test leaves behind."""

from __future__ import annotations

import ctypes
import gc
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import psutil
import pytest

from everwrite.api.database import Database
from tests.scheduling import GroupOrFileScheduling
from tests.support.sampling import SOAK, apply_samples, examples

PR_SET_CHILD_SUBREAPER = 36
LEFT_BEHIND = pytest.StashKey[list[str]]()

# No deadline and no speed check: both fail on a busy machine. Only a soak draws new examples.
hypothesis.settings.register_profile(
    "everwrite",
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize=not SOAK,
    max_examples=examples(100),
    print_blob=True,
)
hypothesis.settings.load_profile("everwrite")


def leftovers() -> list[psutil.Process]:
    """Descendants of this process that still run."""
    return [child for child in psutil.Process().children(recursive=True) if child.status() != psutil.STATUS_ZOMBIE]


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """A worker a processor for whole folders; none for single files, which end sooner without."""
    return 0 if any(".py" in argument for argument in config.args) else len(os.sched_getaffinity(0))


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> GroupOrFileScheduling | None:
    """Schedule by file, except in a soak, where the seeds of one file need all workers."""
    return None if SOAK or config.getoption("dist") != "loadgroup" else GroupOrFileScheduling(config, log)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Inherit orphans, so that the guard sees processes whose parent died."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def end_leftovers() -> list[str]:
    """End the processes that tests have left behind; what these were, and the threads that are left."""
    complaints = []
    for child in leftovers():
        try:
            complaints.append(f"process {child.pid}: {' '.join(child.cmdline())}")
            child.kill()
        except psutil.NoSuchProcess:
            continue
    return complaints + [
        f"thread {thread.name}"
        for thread in threading.enumerate()
        if thread is not threading.main_thread() and not thread.daemon
    ]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    """Take in what a worker says of its tests."""
    node.config.stash[LEFT_BEHIND] += getattr(node, "workeroutput", {}).get("left_behind", [])


def hide_profile(config: pytest.Config) -> None:
    """Keep commands from reading or replacing the user's profile, which names a real cluster."""
    real = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    folder = Path(tempfile.mkdtemp(prefix="everwrite-config-"))
    config.add_cleanup(lambda: shutil.rmtree(folder))
    # Not a directory, so that no test's `cluster init` is remembered for the next one.
    (folder / "everwrite").touch()
    for each in real.glob("*"):
        if each.name != "everwrite":
            (folder / each.name).symlink_to(each)  # pip and other tools keep their settings
    os.environ["XDG_CONFIG_HOME"] = str(folder)
    os.environ.pop("EVERWRITE_PROFILE", None)


def pytest_configure(config: pytest.Config) -> None:
    config.stash[LEFT_BEHIND] = []
    gc.set_threshold(10_000)
    hide_profile(config)
    # numpy's BLAS threads would spin on every core at each import.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Without cached bytecode, each of the hundreds of child processes compiles the server again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    # A shell ignores SIGINT in background jobs, and the processes that tests interrupt would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the collected tests from garbage collection, whose pauses would stall in-process servers."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by the marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    apply_samples(items)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Fail the run when a test left a process or a thread behind; the processes are ended."""
    config = session.config
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_behind"] = end_leftovers()
        return
    complaints = config.stash[LEFT_BEHIND] if config.getoption("tx", None) else end_leftovers()
    if complaints:
        reporter = config.pluginmanager.get_plugin("terminalreporter")
        if reporter is not None:
            reporter.write_line("")
            for complaint in complaints:
                reporter.write_line(f"left behind by a test: {complaint}", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture
def no_new_processes() -> Iterator[None]:
    """Check that the test ends every process that it starts."""
    before = {child.pid for child in leftovers()}
    yield
    assert {child.pid for child in leftovers()} <= before


@pytest.fixture
def db() -> Iterator[Database]:
    from tests.support.stores import open_store  # its import compiles tests/support/native

    with open_store(1) as opened:
        yield opened


@pytest.fixture
def pair() -> Iterator[tuple[Database, Database]]:
    from tests.support.stores import open_store

    with open_store(1) as one, open_store(2) as other:
        yield one, other
