"""Job rates in a regional database, beside those of a global database with a queue name for each region.

Three regions of one node, with the lab's WAN delays. Each has a worker, and a producer that enqueues `--jobs` jobs.

    python -m bench.cluster.regional_jobs
    python -m bench.cluster.regional_jobs --libraries bullmq --jobs 5000 --rounds 5
"""

from __future__ import annotations

import argparse
import io
import tempfile
import time
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from statistics import median

from bench.harness.processes import HOST, cpu_seconds, running_lab
from tests.apps.running import HANG_SECONDS, Command, programs_of, running
from tests.cluster.consistency.test_regional_databases import make_regional
from tests.cluster.processes import Lab, client
from tests.support import eventually

LIBRARIES = ("bullmq", "celery", "sidekiq")
REGIONAL, GLOBAL = 1, 2


def measure(lab: Lab, database: int, producer: Command, worker: Command, jobs: int) -> tuple[float, float]:
    """Jobs per second in all regions, and the nodes' CPU microseconds per job, from when all regions run jobs."""
    with ExitStack() as stack:
        pids = [lab.client(region).info("server")["process_id"] for region in lab.regions]
        counters = []
        for region in lab.regions:
            name = region if database == GLOBAL else "jobs"
            for command in (worker, producer):
                url = f"redis://{HOST}:{lab.port(region)}/{database}"
                stack.enter_context(running(["env", f"QUEUE={name}", f"JOBS={jobs}", *command], url))
            counters.append((stack.enter_context(client(lab.port(region), db=database)), f"runs{name}"))

        def sample() -> tuple[float, float, list[int]]:
            return time.monotonic(), sum(map(cpu_seconds, pids)), [each.hlen(key) for each, key in counters]

        eventually(lambda: all(sample()[2]), seconds=HANG_SECONDS)
        first = sample()
        while sum((last := sample())[2]) < jobs * len(counters):
            if last[0] > first[0] + HANG_SECONDS + jobs / 10:
                raise SystemExit(f"jobs are missing: {last[2]} of {jobs} have run")
            time.sleep(0.05)
        if any(set(each.hvals(key)) != {b"1"} for each, key in counters):
            raise SystemExit("a job has run twice")
    for region in lab.regions:
        lab.client(region).flushall()
    eventually(lambda: not any(lab.client(region).info("keyspace") for region in lab.regions))
    count = sum(last[2]) - sum(first[2])
    if not count:
        raise SystemExit("the jobs were done before the measurement began: raise --jobs")
    return count / (last[0] - first[0]), (last[1] - first[1]) / count * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=LIBRARIES)
    parser.add_argument("--jobs", type=int, default=2000, help="in each region")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print("| Library | Regional, jobs/s | Separate names, jobs/s | Ratio (range) | Node CPU per job, us |")
    print("|---|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as name, running_lab(Path(name), wan=True) as lab:
        make_regional(lab.port(lab.regions[0], "http"), REGIONAL)
        for library in options.libraries:
            producer, (worker, _) = programs_of(library, Path(name))
            found: dict[int, list[tuple[float, float]]] = {REGIONAL: [], GLOBAL: []}
            for turn in range(options.rounds):
                for database in sorted(found, reverse=turn % 2 == 1):
                    with redirect_stdout(io.StringIO()):  # the programs' logs
                        found[database].append(measure(lab, database, producer, worker, options.jobs))
            (rate, cpu), (peer_rate, peer_cpu) = (map(median, zip(*each, strict=True)) for each in found.values())
            ratios = [ours[0] / theirs[0] for ours, theirs in zip(*found.values(), strict=True)]
            print(
                f"| {library} | {rate:,.0f} | {peer_rate:,.0f} | {rate / peer_rate:.2f} "
                f"({min(ratios):.2f} to {max(ratios):.2f}) | {cpu:,.0f} against {peer_cpu:,.0f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
