"""Runs the BullMQ and Sidekiq programs of jobs/ against a server, and measures the servers' CPU per job."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from bench.harness.loads import Target
from bench.harness.processes import HOST, cpu_seconds, program

PROGRAMS = Path(__file__).resolve().parents[1] / "jobs"
NODE_MODULES = PROGRAMS.parent.parent / "build" / "apps" / "node" / "node_modules"
RUN_SECONDS_MAX = 600
# Replicas apply the last writes after the last reply.
SETTLE_SECONDS = 0.05


def _bullmq(directory: Path) -> list[str]:
    if not NODE_MODULES.exists():
        sys.exit("BullMQ is not installed (tests/apps/install soak)")
    # Node looks for packages beside the script.
    (directory / "node_modules").symlink_to(NODE_MODULES)
    return [program("node", "nodejs"), str(shutil.copy(PROGRAMS / "bullmq.mjs", directory))]


def _sidekiq(_: Path) -> list[str]:
    return [program("sidekiq", "ruby-sidekiq"), "--require", str(PROGRAMS / "sidekiq.rb"), "--concurrency", "10"]


# Each prepares an empty directory, and returns the command line of its program.
LIBRARIES: dict[str, Callable[[Path], list[str]]] = {"BullMQ": _bullmq, "Sidekiq": _sidekiq}


def cpu_us_per_job(command: list[str], target: Target, jobs: int) -> list[float]:
    """Run a program at the target's first server. Returns the microseconds of each of the target's processes."""
    variables = {"REDIS_URL": f"redis://{HOST}:{target.servers[0].port}", "JOBS": str(jobs)}
    before = [cpu_seconds(pid) for pid in target.pids]
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, timeout=RUN_SECONDS_MAX, check=False
    )
    if done.returncode:
        sys.exit(f"{command[0]} failed against {target.name}:\n{(done.stdout + done.stderr).decode(errors='replace')}")
    time.sleep(SETTLE_SECONDS)
    return [(cpu_seconds(pid) - was) / jobs * 1e6 for pid, was in zip(target.pids, before, strict=True)]
