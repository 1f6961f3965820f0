"""A region with its defaults (TLS, fsync, majority acknowledgement) beside a replicated Redis.

Prints each figure with its baseline, their ratio and the required ratio. bench/README.md describes the sections.

    python -m bench.cluster.region
    python -m bench.cluster.region --quick
    python -m bench.cluster.region --sections scale,idle --rounds 7 --output json
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import redis

from bench.cluster.job_queues import LIBRARIES, cpu_us_per_job
from bench.harness.loads import Sample, Target, compare, fill
from bench.harness.processes import Server, cpu_seconds, environment, redis_cluster, replicated_redis
from bench.node.servers import CLIENTS, DURABILITIES, VALUE_BYTES, run_benchmark
from tests.cluster.processes import Node, Region, http_get
from tests.compat.releases import RELEASES, build_release
from tests.support import eventually

# Required ratios to Redis, by command and pipeline depth.
THROUGHPUT_MIN = {("SET", 1): 1.0, ("SET", 16): 1.5, ("GET", 1): 0.9, ("GET", 16): 1.2}
FOLLOWER_SHARE = 0.6
SHARDED_CPU_MAX = {1: 4.0, 16: 2.0}
CLUSTER_CPU_MAX = {1: 1.5, 16: 1.0}
# The other limits.
RELEASE_SHARE = 0.9
SCALE_CPU_MAX = 1.5
SHIPPING_CPU_MAX = 1.3
SESSION_CPU_MAX = 1.5
JOB_CPU_MAX = 1.6
IDLE_PERCENT_MAX = 1.5
STALLED_GROWTH_MAX = 1.25
FAILOVER_SECONDS_MAX = 1.5

CLIENTS_PER_NODE = 10
# Small, so that a filling memtable does not hide other growth.
STALLED_MEMTABLE_BYTES = 8 << 20
STALLED_STEPS = 8
# A restarted node is on probation for the duration of one lease.
PROBATION_SECONDS = 1.5
CATCH_UP_SECONDS_MAX = 3600.0
QUICK = {"sections": ["throughput"], "rounds": 3, "seconds": 0.6}


@dataclass(frozen=True)
class Row:
    """A figure. The limits apply to its ratio to `baseline`, or to the value if there is no baseline."""

    figure: str
    unit: str
    value: float
    baseline: float | None = None
    at_least: float | None = None
    at_most: float | None = None
    note: str = ""

    @property
    def ratio(self) -> float | None:
        """The value over the baseline."""
        return self.value / self.baseline if self.baseline else None

    @property
    def met(self) -> bool | None:
        """Whether the figure is within its limit; None if it has none."""
        judged = self.value if self.ratio is None else self.ratio
        if self.at_least is not None:
            return judged >= self.at_least
        return None if self.at_most is None else judged <= self.at_most


class Bench:
    """The settings of a run, and the servers of one section, which end with `stack`."""

    def __init__(self, arguments: argparse.Namespace, stack: ExitStack) -> None:
        self.arguments = arguments
        self._stack = stack
        self._root = stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.data))

    def redis(self) -> Target:
        """A primary and two replicas at `appendfsync always`."""
        servers = self._stack.enter_context(replicated_redis(self.directory(), 2, *DURABILITIES["always"][0]))
        return Target("redis", servers[:1], [server.pid for server in servers])

    def redis_cluster(self, size: int) -> Target:
        """A Redis Cluster of `size` servers, two replicas for each primary, at `appendfsync always`."""
        servers = self._stack.enter_context(redis_cluster(self.directory(), size, 2, *DURABILITIES["always"][0]))
        return Target(f"{size} of Redis Cluster", servers[:1], [server.pid for server in servers])

    def regions(self, sizes: Sequence[int], *options: str, python: str = sys.executable) -> list[Region]:
        """The connected regions of one cluster, with so many nodes each, on the version that `python` has."""
        directory = self.directory()
        options = (*options, *self.arguments.everwrite_options)
        regions: list[Region] = []
        for number, size in enumerate(sizes):
            regions.append(Region(directory, size, *options, name=f"region{number}", beside=regions))
            self._stack.callback(regions[-1].end)
        for region in regions:
            for node in region.nodes:
                node.python = python
            region.start()
        for region in regions:
            wait_healthy(region)
        return regions

    def region(self, size: int, *options: str) -> Region:
        """A cluster of one region."""
        return self.regions([size], *options)[0]

    def compare(self, targets: Sequence[Target], command: str, pipeline: int) -> list[Sample]:
        """The medians of interleaved rounds, in the order of `targets`."""
        arguments = self.arguments
        return compare(targets, command, pipeline, arguments.keys, arguments.rounds, arguments.seconds)

    def directory(self) -> Path:
        """A new, empty directory."""
        return Path(tempfile.mkdtemp(dir=self._root))


def wait_healthy(region: Region) -> None:
    """Wait for the end of the start-up, during which replicas are compared and leaders move."""

    def healthy(node: Node) -> bool:
        lines = http_get(node.http_port, "/metrics")[1].splitlines()
        states = [float(line.split()[-1]) for line in lines if line.startswith(b"everwrite_region_state{")]
        return bool(states) and not any(states)

    for node in region.nodes:
        eventually(partial(healthy, node), seconds=60, what=f"{node.name} finds every region healthy")


def leader_first(region: Region) -> list[Node]:
    """The nodes, those that lead most first, once every partition has a leader that has caught up."""

    def settled() -> list[Node]:
        led = {}
        for node in region.nodes:
            with node.client() as client:
                info = client.info("replication")
            if info["partitions_catching_up"] or info["partitions_without_leader"]:
                return []
            led[node] = info["partitions_led"]
        return sorted(led, key=lambda node: -led[node])

    return eventually(settled, seconds=60, what="every partition has a leader that has caught up")


def server_of(node: Node) -> Server:
    """The node as redis-benchmark addresses it."""
    return Server(node.name, node.redis_port, node.process.pid)


def pids(nodes: Sequence[Node]) -> list[int]:
    """The process ids of the nodes."""
    return [node.process.pid for node in nodes]


def cores_used(processes: Sequence[int], seconds: float) -> list[float]:
    """The share of a core that each process uses in the next `seconds`."""
    before, began = [cpu_seconds(pid) for pid in processes], time.monotonic()
    time.sleep(seconds)
    seconds = time.monotonic() - began
    return [(cpu_seconds(pid) - was) / seconds for pid, was in zip(processes, before, strict=True)]


def depth(pipeline: int) -> str:
    """A pipeline depth in words."""
    return "unpipelined" if pipeline == 1 else f"depth {pipeline}"


def throughput(bench: Bench) -> Iterator[Row]:
    """Requests per second of three nodes, at the leader and through a follower, against Redis."""
    nodes = leader_first(bench.region(3))
    targets = [
        bench.redis(),
        Target("at the leader", [server_of(nodes[0])], pids(nodes)),
        Target("through a follower", [server_of(nodes[1])], pids(nodes)),
    ]
    for target in targets[:2]:
        fill(target, bench.arguments.keys)
    for (command, pipeline), required in THROUGHPUT_MIN.items():
        if command not in bench.arguments.commands or pipeline not in bench.arguments.pipelines:
            continue
        base, *samples = bench.compare(targets, command, pipeline)
        for target, sample, share in zip(targets[1:], samples, (1.0, FOLLOWER_SHARE), strict=True):
            cpu = " + ".join(f"{each:.1f}" for each in sample.cpu_us_by_process)
            yield Row(
                f"3 nodes, {command} {target.name}, {depth(pipeline)}",
                "requests/s",
                sample.requests_per_second,
                base.requests_per_second,
                at_least=round(required * share, 2),
                note=f"CPU {cpu} us, Redis {base.cpu_us:.1f}; p99 {sample.p99_ms:.1f} ms, Redis {base.p99_ms:.1f}",
            )


def release(bench: Bench) -> Iterator[Row]:
    """Requests per second of three nodes against three nodes of the latest release."""
    *_, latest = RELEASES
    versions = {latest: str(build_release(latest)), "current": sys.executable}
    regions = {name: leader_first(bench.regions([3], python=python)[0]) for name, python in versions.items()}
    for index, where in enumerate(("at the leader", "through a follower")):
        targets = [Target(name, [server_of(nodes[index])], pids(nodes)) for name, nodes in regions.items()]
        for target in targets:
            fill(target, bench.arguments.keys)
        for command, pipeline in product(bench.arguments.commands, bench.arguments.pipelines):
            base, sample = bench.compare(targets, command, pipeline)
            yield Row(
                f"3 nodes against {latest}, {command} {where}, {depth(pipeline)}",
                "requests/s",
                sample.requests_per_second,
                base.requests_per_second,
                at_least=RELEASE_SHARE,
                note=f"CPU {sample.cpu_us:.1f} us, the release {base.cpu_us:.1f}",
            )


def spread(nodes: Sequence[Node]) -> Target:
    """A region with the same number of clients at each node."""
    return Target(f"{len(nodes)} nodes", [server_of(node) for node in nodes], pids(nodes), CLIENTS_PER_NODE)


def cpu_row(figure: str, sample: Sample, base: Sample, limit: float) -> Row:
    """CPU per request against a baseline."""
    rates = f"{sample.requests_per_second:,.0f} requests/s, baseline {base.requests_per_second:,.0f}"
    return Row(figure, "us", sample.cpu_us, base.cpu_us, at_most=limit, note=rates)


def sharded(bench: Bench) -> Iterator[Row]:
    """CPU of five nodes per SET against that of the three Redis servers."""
    nodes = leader_first(bench.region(5))
    targets = [bench.redis(), Target("one of 5 nodes", [server_of(nodes[0])], pids(nodes)), spread(nodes)]
    for pipeline in bench.arguments.pipelines:
        base, *samples = bench.compare(targets, "SET", pipeline)
        for where, sample in zip(("one node", "all nodes"), samples, strict=True):
            figure = f"5 nodes, CPU of all per SET, clients at {where}, {depth(pipeline)}"
            yield cpu_row(figure, sample, base, SHARDED_CPU_MAX[pipeline])


def scale(bench: Bench) -> Iterator[Row]:
    """CPU per SET at nine nodes against five, with clients in proportion."""
    targets = [spread(leader_first(bench.region(size))) for size in (5, 9)]
    for pipeline in bench.arguments.pipelines:
        five, nine = bench.compare(targets, "SET", pipeline)
        yield cpu_row(f"9 nodes against 5, CPU of all per SET, {depth(pipeline)}", nine, five, SCALE_CPU_MAX)


def cluster(bench: Bench) -> Iterator[Row]:
    """CPU per request of replica groups with cluster clients, against a Redis Cluster of as many processes."""
    for size in bench.arguments.sizes:
        with ExitStack() as stack:
            own = Bench(bench.arguments, stack)
            nodes = leader_first(own.region(size, "--redis-cluster=true"))
            with nodes[0].client() as client:
                port = client.execute_command("CLUSTER", "SLOTS")[0][2][1]
            seed = Server("everwrite", port, nodes[0].process.pid, cluster=True)
            targets = [own.redis_cluster(size), Target(f"{size} nodes", [seed], pids(nodes))]
            for target in targets:
                fill(target, bench.arguments.keys)
            time.sleep(bench.arguments.seconds * 2)
            background = [sum(cores_used(target.pids, bench.arguments.seconds * 2)) for target in targets]
            for command, pipeline in itertools.product(bench.arguments.commands, bench.arguments.pipelines):
                base, sample = own.compare(targets, command, pipeline)
                figure = f"{size} nodes, CPU of all per {command}, cluster clients, {depth(pipeline)}"
                row = cpu_row(figure, sample, base, CLUSTER_CPU_MAX[pipeline])
                theirs, ours = (
                    each.cpu_us - 1e6 * cores / each.requests_per_second
                    for each, cores in zip((base, sample), background, strict=True)
                )
                net = f"{ours:.1f} us without the idle load of {background[1]:.2f} cores, baseline {theirs:.1f}"
                yield replace(row, note=f"{row.note}; {net}")


def shipping(bench: Bench) -> Iterator[Row]:
    """CPU of a region of three nodes per SET, with two other regions against none."""
    alone = leader_first(bench.region(3))
    origin, *others = bench.regions([3, 1, 1])
    nodes = leader_first(origin)
    with nodes[0].client() as client:
        eventually(lambda: client.set("shipped", "") and client.wait(2, 500) == 2, what="the regions are connected")
    receivers = pids([node for region in others for node in region.nodes])
    targets = [
        Target("one region", [server_of(alone[0])], pids(alone)),
        Target("three regions", [server_of(nodes[0])], pids(nodes), downstream=receivers),
    ]
    for pipeline in bench.arguments.pipelines:
        base, sample = bench.compare(targets, "SET", pipeline)
        figure = f"origin's CPU per SET, two other regions against none, {depth(pipeline)}"
        yield cpu_row(figure, sample, base, SHIPPING_CPU_MAX)


def sessions(bench: Bench) -> Iterator[Row]:
    """CPU of three nodes per request, on connections with a session token against connections without."""
    nodes = leader_first(bench.region(3))
    fill(Target("leader", [server_of(nodes[0])], pids(nodes)), bench.arguments.keys)
    with nodes[0].client() as client:
        token = client.execute_command("EW.TOKEN")
    for where, node in (("at the leader", nodes[0]), ("through a follower", nodes[1])):
        targets = [
            Target(f"{name} {where}", [server_of(node)], pids(nodes), token=each)
            for name, each in (("no token", b"NONE"), ("token", token))
        ]
        for command in bench.arguments.commands:
            base, sample = bench.compare(targets, command, 1)
            yield cpu_row(f"CPU per {command} {where}, a session token against none", sample, base, SESSION_CPU_MAX)


def jobs(bench: Bench) -> Iterator[Row]:
    """CPU of three nodes per job of a queue library, with clients at the leader, against the three Redis servers."""
    commands = {library: LIBRARIES[library](bench.directory()) for library in bench.arguments.libraries}
    nodes = leader_first(bench.region(3))
    targets = [bench.redis(), Target("3 nodes", [server_of(nodes[0])], pids(nodes))]
    for library, command in commands.items():
        rounds = [
            [cpu_us_per_job(command, target, bench.arguments.jobs) for target in targets]
            for _ in range(bench.arguments.rounds)
        ]
        base, ours = (sorted(samples, key=sum)[len(samples) // 2] for samples in zip(*rounds, strict=True))
        shares = [" + ".join(f"{each:.0f}" for each in sample) for sample in (ours, base)]
        note = f"{shares[0]} us, Redis {shares[1]}"
        yield Row(f"3 nodes, CPU of all per {library} job", "us", sum(ours), sum(base), at_most=JOB_CPU_MAX, note=note)


def idle(bench: Bench) -> Iterator[Row]:
    """CPU of the busiest of three nodes without clients."""
    processes = pids(leader_first(bench.region(3)))
    time.sleep(bench.arguments.seconds)
    percent = [100 * cores for cores in cores_used(processes, bench.arguments.seconds * bench.arguments.rounds)]
    note = "leader first: " + ", ".join(f"{each:.2f}" for each in percent)
    yield Row("CPU of an idle node", "% of a core", max(percent), at_most=IDLE_PERCENT_MAX, note=note)


def stalled(bench: Bench) -> Iterator[Row]:
    """The leader's memory under writes while a follower is stopped: the second half's peak against the first's."""
    # Both are full early, so that growth is that of queues.
    limits = f"--memtable-bytes={STALLED_MEMTABLE_BYTES}", f"--block-cache-bytes={STALLED_MEMTABLE_BYTES}"
    leader, _, follower = leader_first(bench.region(3, *limits))
    writes = max(1000, int(100_000 * bench.arguments.seconds))

    def megabytes_after_writes() -> float:
        run_benchmark(server_of(leader), "SET", 16, writes, bench.arguments.keys)
        memory = leader.process.memory_info()
        return float(memory.rss - memory.shared) / 1e6

    healthy = megabytes_after_writes()
    follower.process.send_signal(signal.SIGSTOP)
    sizes = [megabytes_after_writes() for _ in range(STALLED_STEPS)]
    half = STALLED_STEPS // 2
    yield Row(
        "leader's memory with a stalled follower, second half against first",
        "MB",
        max(sizes[half:]),
        max(sizes[:half]),
        at_most=STALLED_GROWTH_MAX,
        note=f"{healthy:.0f} MB before; {writes * STALLED_STEPS * VALUE_BYTES / 1e6:,.0f} MB of values written",
    )


def failover(bench: Bench) -> Iterator[Row]:
    """Seconds from kill -9 of the leader to the next acknowledged write at a follower."""
    region = bench.region(3)
    pauses, errors = [], 0
    for _ in range(bench.arguments.rounds):
        # The random part keeps the kill from falling on the same phase of the lease renewals.
        time.sleep(PROBATION_SECONDS + random.uniform(0, 0.2))
        leader, follower, _ = leader_first(region)
        with follower.client() as client:
            client.set("failover", "before")
            began = time.monotonic()
            leader.end()
            while True:
                try:
                    client.set("failover", "after")
                    break
                except redis.ResponseError:
                    errors += 1
                    if time.monotonic() - began > 60:
                        raise
            pauses.append(time.monotonic() - began)
        leader.start()
        region.wait_whole()
    note = f"median {statistics.median(pauses):.2f} s; {errors} error replies"
    figure = f"kill -9 of the leader to the next write, longest of {len(pauses)}"
    yield Row(figure, "s", max(pauses), at_most=FAILOVER_SECONDS_MAX, note=note)


def catch_up(bench: Bench) -> Iterator[Row]:
    """Seconds from the start of a follower that missed `--catch-up` writes until it holds them all."""
    leader, _, away = leader_first(bench.region(3))
    changes = bench.arguments.catch_up
    away.end()
    with leader.client() as client:
        for start in range(0, changes, 1000):
            pipeline = client.pipeline(transaction=False)
            for number in range(start, min(start + 1000, changes)):
                pipeline.set(b"missed %d" % number, b"%0*d" % (VALUE_BYTES, number))
            pipeline.execute()
    began = time.monotonic()
    away.start()
    with away.client() as client:
        eventually(lambda: client.dbsize() >= changes, seconds=CATCH_UP_SECONDS_MAX, what="the node has caught up")
    yield Row(f"restart and catch-up of {changes:,} missed writes", "s", time.monotonic() - began)


SECTIONS: dict[str, Callable[[Bench], Iterator[Row]]] = {
    section.__name__.replace("_", "-"): section
    for section in (
        throughput, release, sharded, scale, cluster, shipping, sessions, jobs, idle, stalled, failover, catch_up
    )
}  # fmt: skip


def table_line(row: Row) -> str:
    """A row in Markdown."""

    def amount(value: float | None) -> str:
        return "" if value is None else f"{value:,.{0 if value >= 100 else 2}f} {row.unit}"

    ratio = "" if row.ratio is None else f"{row.ratio:.2f}"
    limits = (("at least", row.at_least), ("at most", row.at_most))
    required = "".join(f"{words} {limit:g}" for words, limit in limits if limit is not None)
    met = {None: "", True: "yes", False: "NO"}[row.met]
    return f"| {' | '.join([row.figure, amount(row.value), amount(row.baseline), ratio, required, met, row.note])} |"


def print_rows(rows: Sequence[Row], about: dict[str, str], arguments: argparse.Namespace) -> None:
    """Print the figures and the environment, in the format `arguments.output`."""
    if arguments.output == "json":
        shown = [asdict(row) | {"ratio": row.ratio, "met": row.met} for row in rows]
        print(json.dumps({"environment": about, "rows": shown}, indent=2))
    else:
        print("; ".join(f"{name}: {value}" for name, value in about.items()))
        if "rounds" in arguments:
            print(f"{CLIENTS} clients, {VALUE_BYTES}-byte values; medians of {arguments.rounds} interleaved rounds")
        print()
        print("| Figure | Measured | Baseline | Ratio | Required | Met | Notes |\n|---|---|---|---|---|---|---|")
        print("\n".join(map(table_line, rows)))


def some_of(choices: Sequence[Any]) -> Callable[[str], list[Any]]:
    """An argument type: a comma-separated list of `choices`, in any case."""
    by_name = {str(choice).lower(): choice for choice in choices}

    def parse(text: str) -> list[Any]:
        names = text.lower().split(",")
        if unknown := [name for name in names if name not in by_name]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(by_name)}")
        return [by_name[name] for name in names]

    return parse


def parse_arguments() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="only the throughput section, in short rounds")
    parser.add_argument("--sections", type=some_of([*SECTIONS]), default=[*SECTIONS], help=",".join(SECTIONS))
    parser.add_argument("--commands", type=some_of(["SET", "GET"]), default=["SET", "GET"])
    parser.add_argument("--pipelines", type=some_of([1, 16]), default=[1, 16])
    parser.add_argument("--sizes", type=some_of([6, 9, 12]), default=[6, 9], help="nodes in the section cluster")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="approximate length of one measurement")
    parser.add_argument("--keys", type=int, default=100_000, help="number of different keys")
    parser.add_argument("--libraries", type=some_of([*LIBRARIES]), default=[*LIBRARIES], help=",".join(LIBRARIES))
    parser.add_argument("--jobs", type=int, default=10_000, help="jobs in one round")
    parser.add_argument("--catch-up", type=int, default=100_000, help="writes that a node misses")
    parser.add_argument("--data", type=Path, default=None, help="directory for the data (default: temporary)")
    parser.add_argument("--everwrite-options", type=str.split, default=[], help="more options for everwrite serve")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    if parser.parse_args().quick:
        parser.set_defaults(**QUICK)
    return parser.parse_args()


def main() -> None:
    """Measure and print."""
    arguments = parse_arguments()
    about = environment(arguments.data or Path(tempfile.gettempdir()))
    rows: list[Row] = []
    try:
        for name in arguments.sections:
            print(f"-- {name}", file=sys.stderr)
            with ExitStack() as stack:
                rows.extend(SECTIONS[name](Bench(arguments, stack)))
    finally:
        # A section that fails must not discard the earlier figures.
        print_rows(rows, about, arguments)


if __name__ == "__main__":
    main()
