"""Run drawn combinations of clusters, data, operations and faults: docs/internals/combination.md."""

import argparse
import importlib.util
import json
import shutil
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import msgspec

from tests.combination import checks, pairs
from tests.combination.findings import summary
from tests.combination.plan import STEPS, STEPS_WITH_DEFAULTS, Plan, draw
from tests.combination.run import Run
from tests.combination.shrink import shrink
from tests.combination.steering import steer
from tests.compat.releases import PREVIOUS_RELEASE, build_release
from tests.support import ROOT
from tests.support.kafka import JARS
from tests.support.sampling import FIRST_SEED

SEARCH_SEEDS = 20_000


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.combination", description=__doc__)
    add = parser.add_argument
    add("plans", nargs="*", metavar="SEED|FILE", help="seeds or saved plans; by default, new seeds")
    add("--runs", type=int, default=1, help="how many new seeds to run")
    add("--start", type=int, default=FIRST_SEED, help="the lowest new seed")
    add(
        "--with",
        dest="wanted",
        action="append",
        default=[],
        metavar="ROW[+ROW]",
        help="only seeds with this row or pair",
    )
    add("--without", action="append", default=[], metavar="ROW", help="only seeds without this row, as in fault=kill")
    add("--steer", action="store_true", help="change the plans of new seeds to reach pairs that have not run")
    add("--defaults", action="store_true", help="draw regions of three nodes, which run with default settings")
    add("--steps", type=int, help=f"by default {STEPS}, or {STEPS_WITH_DEFAULTS} with --defaults")
    add("--no-final", action="store_true", help="skip the checks after the last step")
    add("--busy", action="store_true", help="skip or relax the checks that need spare CPU")
    add("--shrink", type=int, default=0, metavar="RUNS", help="further runs to spend on shortening a failed plan")
    add("--python", default=sys.executable, help="interpreter of the nodes and tools")
    add("--old-python", help="interpreter of the old nodes of a mixed cluster; by default the last release is built")
    add("--results", type=Path, default=ROOT / "build" / "combination", help="directory for the history and failures")
    add("--show", action="store_true", help="print the plans, and run nothing")
    add("--report", action="store_true", help="list the pairs that have not run, and run nothing")
    options = parser.parse_args()
    if options.steps is None:
        options.steps = STEPS_WITH_DEFAULTS if options.defaults else STEPS
    return options


def plan_of(seed, options):
    return draw(seed, options.steps, defaults=options.defaults)


def history(options):
    """The seeds that have run, and their pairs."""
    path = options.results / "history.jsonl"
    records = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    return {record["seed"] for record in records}, {tuple(pair) for record in records for pair in record["pairs"]}


def new_plans(options):
    has_kafka = any(JARS.glob("kafka_*.jar")) and importlib.util.find_spec("confluent_kafka")
    if not has_kafka and not options.defaults:
        print("Kafka is not installed: leaving out the seeds that need it")

    def is_wanted(plan):
        if plan.needs_kafka and not has_kafka:
            return False
        planned = pairs.pairs_of(plan)
        rows = {row for pair in planned for row in pair}
        known = rows | {"+".join(order) for pair in planned for order in (pair, pair[::-1])}
        return known.issuperset(options.wanted) and rows.isdisjoint(options.without)

    chosen = set()
    for _ in range(options.runs):
        seeds, covered = history(options)
        unused = sorted(set(range(options.start, options.start + SEARCH_SEEDS)) - seeds - chosen)
        plan = next(filter(is_wanted, (plan_of(seed, options) for seed in unused)), None)
        if plan is None:
            sys.exit("no seed has these rows")
        chosen.add(plan.seed)
        yield steer(plan.seed, covered, options.steps, is_wanted, defaults=options.defaults) if options.steer else plan


def execute(plan, options, *, final):
    """Run a plan. Returns the run and its directory, which is kept only after a failure."""
    folder, started = Path(tempfile.mkdtemp(prefix=f"{plan.seed}-", dir=options.results)).resolve(), time.monotonic()
    old_python = options.old_python or (str(build_release(PREVIOUS_RELEASE)) if plan.release == "mixed" else None)

    def progress(phase):
        print(f"  {time.monotonic() - started:4.0f} s  {phase}", flush=True)

    run = Run(plan, folder, python=options.python, old_python=old_python, timed=not options.busy, progress=progress)
    try:
        run.execute(checks.FINAL if final else {})
        progress("failed" if run.findings else "clean")
    finally:
        print(summary(run.findings), flush=True)
    if not run.findings:
        shutil.rmtree(folder)
    return run, folder


def is_clean(plan, options):
    run, folder = execute(plan, options, final=not options.no_final)
    covered = pairs.pairs_of(replace(plan, steps=plan.steps[: run.steps_finished]), run.written)
    record = {"seed": plan.seed, "failed": sorted({each.check for each in run.findings}), "pairs": sorted(covered)}
    with (options.results / "history.jsonl").open("a") as file:
        print(json.dumps(record), file=file)
    if not run.findings:
        return True
    first = run.findings[0]

    def fails(candidate):
        again, _ = execute(candidate, options, final=first.phase in checks.FINAL)
        return any(finding.check == first.check for finding in again.findings)

    short = shrink(replace(plan, steps=plan.steps[: first.steps]), fails, options.shrink)
    (folder / "plan.json").write_bytes(msgspec.json.format(msgspec.json.encode(short)) + b"\n")
    print(f"shortened for '{first.check}': {short}\nrepeat: python -m tests.combination {folder / 'plan.json'}")
    return False


def main():
    options = parse()
    options.results.mkdir(parents=True, exist_ok=True)
    if options.report:
        print(pairs.report(history(options)[1], pairs.valid_pairs()))
        return 0
    given = [
        plan_of(int(each), options) if each.isdigit() else msgspec.json.decode(Path(each).read_bytes(), type=Plan)
        for each in options.plans
    ]
    failed = []
    for plan in given or new_plans(options):
        print(plan, flush=True)
        if not options.show and not is_clean(plan, options):
            failed.append(plan.seed)
    return f"failed seeds: {failed}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
