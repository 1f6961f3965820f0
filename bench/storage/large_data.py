"""Ten million keys with incompressible values, beside Valkey and Kvrocks. bench/README.md describes the sections.

python -m bench.storage.large_data
python -m bench.storage.large_data --keys 1000000 --sections reads --everwrite-options=--memtable-bytes=26MB
python -m bench.storage.large_data --sections storage --gigabytes 2 20
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from bench.cluster.region import Bench, Row, depth, leader_first, pids, print_rows, some_of
from bench.harness.bulk_writes import KEY_DIGITS, load, overwrite
from bench.harness.loads import Target, run, settle
from bench.harness.page_cache import limited_memory
from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, peer_server
from bench.node.servers import VALUE_BYTES, run_benchmark
from bench.storage.storage_costs import ENTRY_BYTES, everwrite_costs, kvrocks_costs, memory_options
from bench.tools.backups import seconds_of
from tests.cluster.processes import client

# Required ratios: of GET to Valkey by pipeline depth, of the p99 after the load, and of SET to a tenth of the keys.
GET_MIN = {1: 0.9, 16: 0.6}
FIRST_P99_MAX = 3.0
SET_MIN = 0.5
FIRST_SET_MIN = 0.7
RESTORE_MIN = 0.5
# Limits of the section `storage`. Temporary space is a tenth of 20 GB, and must not grow with the data.
TEMPORARY_MB_MAX = 2000
ERASURE_MB_MAX = 1000
GROWTH_MAX = 1.25

FIRST_REQUESTS = 200_000
DATA_TO_MEMORY = 4
# What a key takes in a table file, beside its name and value.
ENTRY_OVERHEAD_BYTES = 25
BYSTANDER_PAUSE_SECONDS = 0.001


def target_of(server: Server) -> Target:
    """One server, which is charged its own CPU."""
    return Target(server.name, [server], [server.pid])


def launch(bench: Bench, stack: ExitStack, name: str) -> Server:
    """One server without fsync."""
    launches = {
        "everwrite": lambda: everwrite(bench.directory(), "--durability=os", *bench.arguments.everwrite_options),
        "valkey": lambda: peer_server("valkey-server", bench.directory(), "--save", "", "--appendonly", "no"),
        "kvrocks": lambda: peer_server("kvrocks", bench.directory()),
    }
    return stack.enter_context(launches[name]())


def loaded(bench: Bench, _: ExitStack) -> Iterator[Row]:
    """SET on one node straight after the load, while that is still being flushed and compacted, beside Valkey."""
    keys, samples = bench.arguments.keys, []
    for name in ("everwrite", "valkey"):
        with ExitStack() as stack:
            server = launch(bench, stack, name)
            load(server.port, keys)
            samples.append([run_benchmark(server, "SET", 16, keys // 10, keys)])
            samples[-1].append(run_benchmark(server, "SET", 1, keys // 100, keys))
    for pipeline, ours, theirs in zip((16, 1), *samples, strict=True):
        rates = ours.requests_per_second, theirs.requests_per_second
        yield Row(f"SET {depth(pipeline)} after the load, to valkey", "/s", *rates, at_least=FIRST_SET_MIN)
        yield Row("its p99", "ms", ours.latency_p99_ms, theirs.latency_p99_ms, at_most=FIRST_P99_MAX)


def restore(bench: Bench, _: ExitStack) -> Iterator[Row]:
    """The whole command `everwrite restore` for a tenth of the keys on three nodes, against their SET at depth 16."""
    keys, folder, leader = bench.arguments.keys // 10, bench.directory(), leader_first(bench.region(3))[0]
    address = f"--node={HOST}:{leader.http_port}"
    load(leader.redis_port, keys)
    seconds_of(folder, "backup", address, "whole", "--rate=0")
    seconds = seconds_of(folder, "restore", "whole", address, "--existing=overwrite")
    rate = overwrite(leader.redis_port, keys, keys, 16)
    yield Row(f"restore of {keys:,} keys, to SET depth 16", "/s", keys / seconds, rate, at_least=RESTORE_MIN)


def reads(bench: Bench, stack: ExitStack) -> Iterator[Row]:
    """GET on one node: the p99 right after each server's load, then interleaved rounds."""
    arguments = bench.arguments
    names = ["everwrite", *arguments.peers]
    targets, load_rates, firsts = [], [], []
    for name in names:
        server = launch(bench, stack, name)
        targets.append(target_of(server))
        load_rates.append(load(server.port, arguments.keys))
        firsts.append(run(targets[-1], "GET", 1, min(FIRST_REQUESTS, arguments.keys), arguments.keys))
    rounds = {pipeline: bench.compare(targets, "GET", pipeline) for pipeline in GET_MIN}
    for number, name in enumerate(arguments.peers, 1):
        judged = name == "valkey"
        yield Row(f"load, to {name}", "/s", load_rates[0], load_rates[number])
        ours, theirs = firsts[0], firsts[number]
        yield Row(f"GET after the load, to {name}", "/s", ours.requests_per_second, theirs.requests_per_second)
        yield Row(f"its p99, to {name}", "ms", ours.p99_ms, theirs.p99_ms, at_most=FIRST_P99_MAX if judged else None)
        for pipeline, samples in rounds.items():
            ours, theirs = samples[0], samples[number]
            yield Row(
                f"GET {depth(pipeline)}, to {name}", "/s", ours.requests_per_second, theirs.requests_per_second,
                at_least=GET_MIN[pipeline] if judged else None, note=f"CPU {ours.cpu_us:.1f} / {theirs.cpu_us:.1f} us",
            )  # fmt: skip


def writes(bench: Bench, stack: ExitStack) -> Iterator[Row]:
    """SET at depth 16 on three nodes with their defaults, against three nodes with a tenth of the keys."""
    arguments = bench.arguments
    regions = {keys: leader_first(bench.region(3)) for keys in (arguments.keys // 10, arguments.keys)}
    requests = arguments.keys // 10
    seconds, cpu = dict.fromkeys(regions, 0.0), dict.fromkeys(regions, 0.0)
    for keys, nodes in regions.items():
        load(nodes[0].redis_port, keys)
        settle(pids(nodes))
    # Totals instead of medians: flushes and compactions fall into some rounds only.
    for number in range(arguments.rounds):
        for keys in sorted(regions, reverse=number % 2 == 0):
            processes = pids(regions[keys])
            cpu[keys] -= sum(map(cpu_seconds, processes))
            rate = overwrite(regions[keys][0].redis_port, keys, requests, 16)
            settle(processes)
            cpu[keys] += sum(map(cpu_seconds, processes))
            seconds[keys] += requests / rate
            print(f"SET -P 16, {keys:,} keys: {rate:,.0f}/s", file=sys.stderr)
    total, (few, many) = requests * arguments.rounds, regions
    yield Row(
        f"SET depth 16, {many:,} keys to {few:,}", "/s", total / seconds[many], total / seconds[few], at_least=SET_MIN,
        note=f"CPU {cpu[many] / total * 1e6:.1f} / {cpu[few] / total * 1e6:.1f} us",
    )  # fmt: skip


def bystander_p99_ms(target: Target, keys: int, requests: int) -> float:
    """The p99 of a client that reads one key again and again, while the others read random keys 16 deep."""
    latencies = []
    with client(target.servers[0].port) as bystander, ThreadPoolExecutor(1) as pool:
        bystander.set("bystander", "value")
        others = pool.submit(run, target, "GET", 16, requests, keys)
        while len(latencies) < 2 or not others.done():
            began = time.perf_counter()
            bystander.get("bystander")
            latencies.append(time.perf_counter() - began)
            time.sleep(BYSTANDER_PAUSE_SECONDS)
        others.result()
    return statistics.quantiles(latencies, n=100, method="inclusive")[-1] * 1000


def cold(bench: Bench, stack: ExitStack) -> Iterator[Row]:
    """GET on one node whose data is four times its memory, beside Kvrocks with the same memory."""
    arguments = bench.arguments
    memory_bytes = arguments.keys * (len("key:") + KEY_DIGITS + VALUE_BYTES + ENTRY_OVERHEAD_BYTES) // DATA_TO_MEMORY
    ours, theirs = memory_options(memory_bytes)
    ours += arguments.everwrite_options
    directories = bench.directory(), bench.directory()
    servers = [stack.enter_context(everwrite(directories[0], "--durability=os", *ours))]
    if "kvrocks" in arguments.peers:
        servers.append(stack.enter_context(peer_server("kvrocks", directories[1], *theirs)))
    for server in servers:
        load(server.port, arguments.keys)
        settle([server.pid])
    for server, directory in zip(servers, directories, strict=False):
        stack.enter_context(limited_memory(server.pid, directory, memory_bytes))
    targets = [target_of(server) for server in servers]

    def row(figure: str, unit: str, values: Sequence[float], note: str = "") -> Row:
        return Row(f"{memory_bytes >> 20} MiB of memory: {figure}", unit, values[0], [*values, None][1], note=note)

    for pipeline in GET_MIN:
        samples = bench.compare(targets, "GET", pipeline)
        cpu = " / ".join(f"{sample.cpu_us:.1f}" for sample in samples)
        yield row(f"GET {depth(pipeline)}", "/s", [each.requests_per_second for each in samples], f"CPU {cpu} us")
        yield row("its p99", "ms", [each.p99_ms for each in samples])
    requests = min(FIRST_REQUESTS, arguments.keys)
    yield row(
        "p99 of a hot key meanwhile", "ms", [bystander_p99_ms(each, arguments.keys, requests) for each in targets]
    )


def storage(bench: Bench, _: ExitStack) -> Iterator[Row]:
    """Disk, memory and restart time of one node at each size, beside Kvrocks. One store exists at a time."""
    arguments, smallest = bench.arguments, None
    our_options, their_options = memory_options(arguments.memory_mib << 20)
    for gigabytes in sorted(arguments.gigabytes):
        size, data_bytes = f"{gigabytes:g} GB", int(gigabytes * 1e9)
        ours, erasure = everwrite_costs(bench.directory(), data_bytes, [*our_options, *arguments.everwrite_options])
        theirs = kvrocks_costs(bench.directory(), data_bytes, their_options) if "kvrocks" in arguments.peers else {}
        for figure, (value, unit) in ours.items():
            limit = 1 if theirs and figure == "write amplification" else None
            yield Row(f"{size}: {figure}", unit, value, theirs[figure][0] if theirs else None, at_most=limit)
        note = f"{erasure.seconds:.0f} s"
        yield Row(f"{size}: written to erase one key", "MB", erasure.written_mb, at_most=ERASURE_MB_MAX, note=note)
        temporary_mb = max(ours["temporary space of the load"][0], erasure.temporary_mb)
        note = f"{temporary_mb * 1e6 / data_bytes:.1%} of the data"
        yield Row(f"{size}: temporary space, with the erasure", "MB", temporary_mb, at_most=TEMPORARY_MB_MAX, note=note)
        if smallest is None:
            smallest = ours
            continue
        for figure in ("restart after SIGTERM", "peak resident memory of the load", "resident memory after reads"):
            value, unit = ours[figure]
            yield Row(f"{size}, to the smallest size: {figure}", unit, value, smallest[figure][0], at_most=GROWTH_MAX)


SECTIONS: dict[str, Callable[[Bench, ExitStack], Iterator[Row]]] = {
    section.__name__: section for section in (reads, loaded, writes, restore, cold, storage)
}


def parse_arguments() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--sections", type=some_of([*SECTIONS]), default=[*SECTIONS], help=",".join(SECTIONS))
    parser.add_argument("--peers", type=some_of(["valkey", "kvrocks"]), default=["valkey", "kvrocks"])
    parser.add_argument("--keys", type=int, default=10_000_000, help="number of keys, at least 1,000")
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[2.0], help="data sizes of the section storage")
    parser.add_argument("--memory-mib", type=int, default=4096, help="sizes its memtables and block caches")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="approximate length of one GET measurement")
    parser.add_argument("--data", type=Path, default=None, help="directory for the data (default: temporary)")
    parser.add_argument("--everwrite-options", type=str.split, default=[], help="more options for everwrite serve")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    if arguments.keys < 1000 or arguments.rounds < 1:
        parser.error("--keys must be at least 1,000, and --rounds at least 1")
    if min(arguments.gigabytes) < 0.01 or arguments.memory_mib < 16:
        parser.error("--gigabytes must be at least 0.01, and --memory-mib at least 16")
    return arguments


def main() -> None:
    """Measure and print."""
    arguments = parse_arguments()
    about = environment(arguments.data or Path(tempfile.gettempdir())) | {"keys": f"{arguments.keys:,}"}
    if "storage" in arguments.sections:
        about["storage"] = f"one run, {ENTRY_BYTES} bytes per key, {arguments.memory_mib} MiB of memory"
    rows: list[Row] = []
    try:
        for name in arguments.sections:
            print(f"-- {name}", file=sys.stderr)
            with ExitStack() as stack:
                rows.extend(SECTIONS[name](Bench(arguments, stack), stack))
    finally:
        print_rows(rows, about, arguments)


if __name__ == "__main__":
    main()
