"""The sizes that `everwrite assess` predicts, divided by those of a real import into two regions.

Each data set is assessed twice: from a running Redis, of which a fifth of the keys is sampled, and from its RDB file.
The exit status is 1 if a size is off by more than 30%.

    python -m bench.tools.assessing
    python -m bench.tools.assessing --data sessions --scale 10
    python -m bench.tools.assessing --traffic
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import hiredis
import psutil

from bench.harness.processes import HOST, cpu_seconds, program, redis_server, running_lab
from everwrite.server.tools.cmdline.support.node_api import call_node
from tests.cluster.processes import Lab, client, everwrite
from tests.support import eventually

Command = tuple[Any, ...]
TOLERANCE = 0.3
SIZES = {
    "live_bytes": "Live data",
    "table_bytes": "Tables",
    "log_bytes": "Log",
    "memory_bytes": "Memory",
    "import_traffic_bytes": "Traffic",
}
WORDS = [random.Random(number).randbytes(2 + number % 4).hex() for number in range(2000)]


def text(rng: random.Random, words: int) -> str:
    return " ".join(WORDS[int(len(WORDS) * rng.random() ** 3)] for _ in range(words))


def sessions(rng: random.Random, scale: float) -> Iterator[Command]:
    """JSON strings of about 300 bytes under random names, with TTLs."""
    for _ in range(int(100_000 * scale)):
        value = {"user": rng.randrange(10**7), "csrf": rng.randbytes(16).hex(), "seen": text(rng, 30)}
        yield "SET", f"session:{rng.randbytes(16).hex()}", json.dumps(value), "EX", rng.randrange(3600, 86_400)


def counters(rng: random.Random, scale: float) -> Iterator[Command]:
    """Small integers under consecutive names."""
    for number in range(int(400_000 * scale)):
        yield "SET", f"views:{number}", int(rng.paretovariate(0.7)) % 10**9


def records(rng: random.Random, scale: float) -> Iterator[Command]:
    """Small hashes, sets and lists, in two databases."""
    for number in range(int(30_000 * scale)):
        yield "SELECT", 0
        yield "HSET", f"user:{number}", "name", text(rng, 2), "age", rng.randrange(90), "bio", text(rng, 12)
        yield "SADD", f"tags:{number}", *text(rng, rng.randrange(1, 20)).split()
        yield "SELECT", 3
        yield "RPUSH", f"recent:{number}", *(rng.randrange(10**6) for _ in range(rng.randrange(1, 12)))


def collections(rng: random.Random, scale: float) -> Iterator[Command]:
    """A few large sorted sets, sets, hashes, lists and streams."""
    for number in range(int(60_000 * scale)):
        yield "ZADD", f"board:{number % 3}", rng.randrange(10**6), f"player:{number}"
        yield "SADD", "seen", rng.randbytes(12).hex()
        yield "HSET", "emails", f"{text(rng, 1)}{number}@example.com", number
        yield "RPUSH", f"jobs:{number % 2}", json.dumps({"id": number, "args": text(rng, 8)})
        yield "XADD", "events", "*", "kind", rng.choice(["view", "buy"]), "item", rng.randrange(10**5)


def pages(rng: random.Random, scale: float) -> Iterator[Command]:
    """A cache of 2 to 500 kB values: half text, and half incompressible."""
    prose = text(rng, 400_000).encode()
    for number in range(int(30_000 * scale)):
        size = min(int(2000 * rng.paretovariate(0.9)), 500_000)
        start = rng.randrange(len(prose) - size)
        yield "SET", f"page:{number}", prose[start : start + size] if number % 2 else rng.randbytes(size)


DATA: dict[str, Callable[[random.Random, float], Iterator[Command]]] = {
    each.__name__: each for each in (sessions, counters, records, collections, pages)
}


def fill(port: int, commands: Iterator[Command]) -> None:
    pipe = [program("redis-cli"), "-h", HOST, "-p", str(port), "--pipe"]
    with subprocess.Popen(pipe, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        assert process.stdin is not None
        process.stdin.writelines(map(hiredis.pack_command, commands))
    assert process.returncode == 0


def assess(folder: Path, source: str, *options: str) -> Any:
    arguments = ("assess", source, "--regions=a,b", "--force", "--output=json", *options)
    return json.loads(everwrite(*arguments, cwd=folder, seconds=3600).stdout)["sizes"]


def status(lab: Lab, region: int) -> Any:
    return call_node(f"{HOST}:{lab.port(lab.regions[region], 'http')}", "GET", "/v1/status")


def first_node(lab: Lab) -> psutil.Process:
    return psutil.Process(lab.client(lab.regions[0]).info("server")["process_id"])


def await_replication(lab: Lab) -> None:
    here, there = lab.clients()
    here.set("replicated", now := str(time.time()))
    eventually(lambda: there.get("replicated") == now.encode(), seconds=600)


def really_import(folder: Path) -> dict[str, int]:
    """The sizes at the node that the file is imported into. The memory is its peak."""
    with tempfile.TemporaryDirectory(dir=folder) as data, running_lab(Path(data), regions=2) as lab:
        here, target = lab.client(lab.regions[0]), f"--to={HOST}:{lab.port(lab.regions[0])}"
        everwrite("import", "dump.rdb", target, cwd=folder, seconds=3600)
        await_replication(lab)
        fields = dict(
            line.split(":", 1) for line in Path(f"/proc/{first_node(lab).pid}/status").read_text().splitlines()
        )
        sizes = {
            "memory_bytes": int(fields["VmHWM"].split()[0]) * 1024,
            "log_bytes": status(lab, 0)["store"]["log_bytes"],
            "import_traffic_bytes": status(lab, 1)["replication"]["received_bytes"],
        }
        here.execute_command("EW.COMPACT")
        sizes["table_bytes"] = status(lab, 0)["store"]["table_bytes"]
        # With a limit, used_memory is the live data, once the node has counted it.
        here.config_set("maxmemory", "1000gb")
        seen = [0]

        def counted() -> bool:
            time.sleep(0.5)
            seen.append(here.info("memory")["used_memory"])
            return seen[-1] == seen[-2] > 0

        eventually(counted, seconds=600)
        return sizes | {"live_bytes": seen[-1]}


def compare(folder: Path, name: str, scale: float) -> float:
    """Print a row, and return the largest error."""
    with redis_server(folder, "--save", "") as redis, client(redis.port) as connection:
        fill(redis.port, DATA[name](random.Random(1), scale))
        connection.save()
        keys = sum(each["keys"] for each in connection.info("keyspace").values())
        sample = f"--sample={max(keys // 5, 1000)}"
        live = assess(folder, f"redis://{HOST}:{redis.port}", "--watch=0", "--rate=1000000", sample)
    file, real = assess(folder, "dump.rdb"), really_import(folder)
    cells = (
        f"{real[each] / 2**20:,.1f}: {live[each] / real[each]:.2f}, {file[each] / real[each]:.2f}" for each in SIZES
    )
    print(f"| {name} | {keys:,} | {' | '.join(cells)} |", flush=True)
    return max(abs(found[each] / real[each] - 1) for each in SIZES for found in (live, file))


def write_steadily(port: int, commands: Iterator[Command], rate: int, stop: threading.Event) -> None:
    with client(port) as connection:
        started = time.monotonic()
        for number, words in enumerate(commands):
            if stop.wait(max(started + number / rate - time.monotonic(), 0)):
                return
            connection.execute_command(*words)


def compare_traffic(folder: Path, rate: int, seconds: int = 5) -> None:
    """One client writes sessions, one at a time: first to Redis while it is assessed, and then to two regions."""
    commands = sessions(random.Random(1), 100)
    with redis_server(folder, "--save", "") as redis:
        fill(redis.port, islice(commands, 5000))
        writer = threading.Thread(target=write_steadily, args=(redis.port, commands, rate, stop := threading.Event()))
        writer.start()
        try:
            predicted = assess(folder, f"redis://{HOST}:{redis.port}", f"--watch={seconds}")
        finally:
            stop.set()
            writer.join()
    with tempfile.TemporaryDirectory(dir=folder) as data, running_lab(Path(data), regions=2) as lab:
        await_replication(lab)
        node = first_node(lab).pid
        received, cpu = status(lab, 1)["replication"]["received_bytes"], cpu_seconds(node)
        write_steadily(lab.port(lab.regions[0]), islice(commands, rate * seconds), rate, threading.Event())
        await_replication(lab)
        traffic, cores = (
            (status(lab, 1)["replication"]["received_bytes"] - received) / seconds,
            (cpu_seconds(node) - cpu) / seconds,
        )
    ratios = predicted["traffic_bytes_per_second"] / traffic, predicted["cpu_cores"] / cores
    print(f"| {rate:,} | {traffic / 1024:,.0f}: {ratios[0]:.2f} | {cores:.2f}: {ratios[1]:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", nargs="+", choices=list(DATA), default=list(DATA))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the size of each data set")
    parser.add_argument("--traffic", action="store_true", help="compare traffic and CPU under steady writes instead")
    options = parser.parse_args()
    if options.traffic:
        print("| Writes/s | Traffic, KiB/s: ratio | Cores: ratio |\n|--:|--:|--:|")
        for rate in (100, 1000):
            with tempfile.TemporaryDirectory() as folder:
                compare_traffic(Path(folder), rate)
        return
    print("Each cell has the real MiB, and the ratios of the estimates from the server and from the file.\n")
    print(f"| Data | Keys | {' | '.join(SIZES.values())} |\n|---" + "|--:" * (1 + len(SIZES)) + "|")
    errors = []
    for name in options.data:
        with tempfile.TemporaryDirectory() as folder:
            errors.append(compare(Path(folder), name, options.scale))
    if max(errors) > TOLERANCE:
        sys.exit(f"an estimate is off by {max(errors):.0%}")


if __name__ == "__main__":
    main()
