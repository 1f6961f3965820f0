"""What a command costs when its home is another region, beside the same command at a follower of the home.

python -m bench.cluster.forwarding
python -m bench.cluster.forwarding --commands set-nx --seconds 3

Two regions of three nodes are 80 ms apart. Clients send to a follower of either. A single client sends at the same rate
in both, because faster writes share their replication. CPU is that of all six nodes, less what they use while idle.
A second table has the CPU of commands at the home's leader, beside a bucket with `ordering = local`.
"""

from __future__ import annotations

import argparse
import csv
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import redis

from bench.harness.loads import settle
from bench.harness.processes import HOST, cpu_seconds, environment, program
from tests.cluster.links import Links
from tests.cluster.processes import Node, Region, everwrite
from tests.support import eventually

ROUND_TRIP_MS = 80
SCRIPT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n"
COMMANDS = {
    "set-nx": ["SET", "lock:__rand_int__", "holder", "NX"],
    "script": ["EVAL", SCRIPT, "1", "limit:__rand_int__"],
    "pop": ["LPOP", "queue:"],
}
# Connections, and the depth of their pipelines.
SHAPES = (1000, 1), (50, 64), (1, 1)
IDLE_SECONDS = 2.0
PACE_SECONDS = 0.1
HOME_REQUESTS = 64_000


class DistantLinks(Links):
    """Links between regions have the delay, and those within one no proxy."""

    def port(self, source: str, target: Node) -> int:
        if source.startswith(target.region):
            return target.peer_port
        port = super().port(source, target)
        self._links[source, target.name].delay_seconds = ROUND_TRIP_MS / 2000
        return port


def send(port: int, words: list[str], requests: int, clients: int, depth: int) -> float:
    """Run redis-benchmark. Returns the median latency in milliseconds."""
    options = ["-h", HOST, "-p", str(port), "-c", str(clients), "-P", str(depth), "-n", str(requests), "-r", "10000000"]
    shown = subprocess.check_output([program("redis-benchmark"), *options, "--csv", *words], text=True)
    return float(next(csv.DictReader(shown.splitlines()))["p50_latency_ms"])


def send_paced(port: int, words: list[str], requests: int, *_shape: int) -> float:
    """As `send`, with one command every `PACE_SECONDS`."""
    latencies = []
    with redis.Redis(HOST, port) as client:
        for _ in range(requests):
            began = time.monotonic()
            client.execute_command(*(each.replace("__rand_int__", str(began)) for each in words))
            latencies.append(time.monotonic() - began)
            time.sleep(max(0.0, PACE_SECONDS - latencies[-1]))
    return statistics.median(latencies) * 1000


def follower_port(region: Region) -> int:
    """The Redis port of a node that leads nothing."""
    rings = zip(region.nodes, region.leadership(), strict=True)
    return next(node.redis_port for node, ring in rings if ring["leader"] != node.name)


def measure(home: Region, away: Region, names: list[str], seconds: float) -> None:
    """Print a row for each command and shape."""
    pids = [node.process.pid for node in home.nodes + away.nodes]
    before = sum(map(cpu_seconds, pids))
    time.sleep(IDLE_SECONDS)
    idle = (sum(map(cpu_seconds, pids)) - before) / IDLE_SECONDS
    print("| Command | Clients | Pipeline | Follower, us | Forwarded, us | Ratio | Median, ms |\n" + "|---" * 7 + "|")
    for name in names:
        for clients, depth in SHAPES:
            requests, costs = int(clients * depth * seconds * 1000 / ROUND_TRIP_MS), []
            for region in (home, away):
                if name == "pop":
                    send(home.nodes[0].redis_port, ["RPUSH", "queue:", *["job"] * 100], requests // 100 + 1, 1, 1)
                    settle(pids)
                port, began, before = follower_port(region), time.monotonic(), sum(map(cpu_seconds, pids))
                median_ms = (send if clients > 1 else send_paced)(port, COMMANDS[name], requests, clients, depth)
                settle(pids)
                used = sum(map(cpu_seconds, pids)) - before - idle * (time.monotonic() - began)
                costs.append(used / requests * 1e6)
            cells = name, clients, depth, *(f"{each:.1f}" for each in (*costs, costs[1] / costs[0]))
            print("|", " | ".join(map(str, cells)), f"| {median_ms:.1f} |", flush=True)


def measure_at_home(home: Region, folder: Path, names: list[str], rounds: int) -> None:
    """Print the leader's CPU for each command with either setting, which take turns."""
    leader = next(node for node, ring in zip(home.nodes, home.leadership(), strict=True) if ring["leader"] == node.name)
    port, pid = leader.redis_port, leader.process.pid
    everwrite(
        "config", "set", "buckets.local:.ordering=local", "--yes", f"--node={HOST}:{leader.http_port}", cwd=folder
    )
    print("\n| Command | Local, us | Home, us | Ratio |\n" + "|---" * 4 + "|")
    for name in names:
        costs: dict[str, list[float]] = {"local:": [], "homed:": []}
        for prefix in [*costs, *reversed(costs)] * rounds:
            if name == "pop":
                send(port, ["RPUSH", f"{prefix}queue:", *["job"] * 100], HOME_REQUESTS // 100, 1, 1)
            settle([pid])
            before = cpu_seconds(pid)
            send(port, [prefix + each if ":" in each else each for each in COMMANDS[name]], HOME_REQUESTS, 50, 64)
            costs[prefix].append(cpu_seconds(pid) - before)
        local, ordered = (statistics.median(each) / HOME_REQUESTS * 1e6 for each in costs.values())
        print(f"| {name} | {local:.2f} | {ordered:.2f} | {ordered / local:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commands", nargs="+", choices=COMMANDS, default=list(COMMANDS))
    parser.add_argument("--seconds", type=float, default=5, help="of each forwarded run, if the nodes keep up")
    parser.add_argument("--rounds", type=int, default=5, help="at the home; each runs both settings twice")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        print("; ".join(f"{key}: {value}" for key, value in environment(folder).items()), end="\n\n")
        (links := DistantLinks()).start()
        stack.callback(links.end)
        home = Region(folder, 3, name="home", links=links)
        away = Region(folder, 3, name="away", links=links, beside=[home])
        for node in home.nodes + away.nodes:
            stack.callback(node.end)
            node.launch()
        for node in home.nodes + away.nodes:
            node.wait_ready()
        move = "home", "move", "--ordered", "all", home.name, f"--node={HOST}:{home.nodes[0].http_port}"
        eventually(lambda: everwrite(*move, cwd=folder, check=False).returncode == 0, seconds=60)
        for region in (home, away):
            region.wait_leaders()
        measure(home, away, arguments.commands, arguments.seconds)
        measure_at_home(home, folder, arguments.commands, arguments.rounds)


if __name__ == "__main__":
    main()
