"""Runs the applications in programs/ as child processes, each connected to the nodes that it is given."""

from __future__ import annotations

import importlib.util
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.cluster.processes import HOST, Node, Region, environment, lacks, program
from tests.support import ROOT

PROGRAMS = Path(__file__).parent / "programs"
HANG_SECONDS = 120.0
PYTHON_WORKERS = {"celery": "celery -A celery_app worker --concurrency=2", "rq": "rq.cli worker --config=rq_app"}
# LangChain and LangGraph would upload traces if the developer's environment enables that.
NO_TELEMETRY = {"LANGSMITH_TRACING_V2": "false"}

Command = Sequence[str | Path]


def python_with(*modules: str) -> str:
    """This interpreter; skips the test unless it has the modules."""
    for module in modules:
        if importlib.util.find_spec(module) is None:
            lacks(f"{module} is not installed (pip install -e '.[apps]')")
    return sys.executable


def installed(name: str) -> Path:
    """A path below build/apps; skips the test unless tests/apps/install has created it."""
    path = ROOT / "build" / "apps" / name
    return path if path.exists() else lacks(f"{path} is missing (tests/apps/install soak)")


def programs_of(library: str, folder: Path) -> tuple[Command, list[Command]]:
    """A job queue's producer and two workers.

    The variable JOB_SECONDS is how long a job takes. Except with RQ, JOBS: the producer only enqueues so many.
    QUEUE: the queue's name, and a suffix of the hash `runs`.
    """
    if library == "sidekiq":
        producer = [program("ruby", "ruby-sidekiq"), "sidekiq_app.rb"]
        line = 'exec "$0" --require=./sidekiq_app.rb --concurrency=2 --queue="${QUEUE:-default}"'
        return producer, [["sh", "-c", line, program("sidekiq", "ruby-sidekiq")]] * 2
    if library == "bullmq":
        (folder / "node_modules").symlink_to(installed("node/node_modules"))
        script = [program("node", "nodejs"), shutil.copy(PROGRAMS / "bullmq_failover.mjs", folder)]
        return [*script, "produce"], [[*script, "work"]] * 2
    python = python_with(library)
    worker = [python, "-m", *PYTHON_WORKERS[library].split()]
    workers = [[*worker, "-n", name] for name in ("first", "second")]
    return [python, "-c", f"import {library}_app; {library}_app.produce()"], workers


def leader_last(region: Region) -> list[Node]:
    """The nodes of a region with one replica set: the followers, then the leader."""
    region.wait_leaders()

    def leads(node: Node) -> bool:
        with node.client() as client:
            return client.info("everything")["leadership"] == "leader"

    return sorted(region.nodes, key=leads)


def urls_of(nodes: Sequence[Node], database: int = 0, login: str = "") -> list[str]:
    """Connection strings; `login` is `user:password@`."""
    return [f"redis://{login}{HOST}:{node.redis_port}/{database}" for node in nodes]


@contextmanager
def running(
    command: Command, *urls: str, log: Path | None = None, variables: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program with `REDIS_URLS` set. Afterwards, kill it and its children, and print its output for pytest.

    With `log`, the output is appended to that file. `variables` are added to its environment.
    """
    with log.open("a+b") if log else tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            command,
            cwd=PROGRAMS,
            env=environment() | NO_TELEMETRY | {"REDIS_URLS": " ".join(urls)} | (variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            output.seek(0)
            print("$", *command)
            print(output.read().decode(errors="replace"))


def run(command: Command, *urls: str, variables: dict[str, str] | None = None) -> None:
    """Run a scenario, which asserts its own results and must exit with status 0."""
    with running(command, *urls, variables=variables) as process:
        assert process.wait(HANG_SECONDS) == 0
