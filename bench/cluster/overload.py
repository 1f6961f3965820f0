"""What a region still does of use when it gets more than it can do: answers in time, against what is asked of it.

    python -m bench.cluster.overload
    python -m bench.cluster.overload --protocols http --loads 1 3 10 --svg overload.svg

Three nodes of one region run on this machine, and one of them is asked to write, at `LOCAL_QUORUM`. First comes the
most that it answers with a bounded number of requests under way. Then clients send multiples of that at a steady rate,
whatever the answers do (an open loop), and count those that come within `--deadline-ms`. At the end the load goes back
to seven tenths of the most, and the time is taken until 95 of 100 requests are answered in time. All of it is done
twice: with nodes that refuse what they can't do in time, and with nodes that begin everything (`--admit-all`). Over the
protocol of Redis, redis-server does it, too: alone, and without replicas.

Where others use the machine, too, `work` tells more: answers in time for each second of the node's processor time,
beside the same when the most was measured.
"""

from __future__ import annotations

import argparse
import json
import select
import socket
import statistics
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from bench.harness.processes import HOST, cpu_seconds, environment, redis_server, running_region

# Of Redis: pipelined, as of many clients behind a proxy. Of HTTP: a pool, each with one request at a time.
PIPELINES = 8
PIPELINED = 200
POOL = 400
POOL_BUSY = 24
SEND_BYTES_MAX = 1 << 20
SEND_BUFFER_BYTES = 64 << 10
VALUE = b"x" * 100
# A node takes this long to tell a load from a burst; what is asked meanwhile isn't counted.
LEAD_SECONDS = 1.0
NORMAL = 0.95
NORMAL_LOAD = 0.7
SETTLE_SECONDS_MAX = 5.0
RECOVERY_PART_MAX = 4  # of the time for each load
RECOVERY_STEP_SECONDS = 0.5
# The multiples of `Clients.busy` among which the best is looked for.
BUSY_TIMES = (1, 2, 4, 8, 16)
# How much of the clients' time a node may take before it gives a request up: the way back takes some, too.
TOLD_PART = 0.8
# Clients wait so much of their time for a free connection, or for room in a socket: who waited for all of it there
# would be late whatever the node did.
POOL_PART = 0.1
BAR = 40
TICK_SECONDS = 0.01


@dataclass
class Tally:
    """Requests by what became of them."""

    offered: int = 0
    good: int = 0
    late: int = 0
    refused: int = 0


class Clients(Protocol):
    """Connections to one node."""

    busy: int  # requests under way when the most is measured

    def offer(self, count: int, now: float) -> None: ...
    def step(self, now: float, patience: float, tally: Tally) -> int:
        """Send and receive what goes without waiting. Returns the number of answers."""
        ...

    def close(self) -> None: ...


@dataclass
class Pipeline:
    """A connection, what waits to be sent on it, and what is to be answered: batches as [time, requests]."""

    sock: socket.socket
    unsent: deque[tuple[float, int]] = field(default_factory=deque)
    piece: bytes = b""
    waiting: deque[list[float]] = field(default_factory=deque)


class RedisClients:
    """A few connections with many commands under way on each."""

    busy = PIPELINES * PIPELINED

    def __init__(self, port: int) -> None:
        words = (b"SET", b"key:0000000001", VALUE)
        self.request = b"*3\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        self.pipelines = []
        for _ in range(PIPELINES):
            sock = socket.socket()
            # What waits in the client's own kernel has not reached the node.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            sock.connect((HOST, port))
            sock.setblocking(False)
            self.pipelines.append(Pipeline(sock))

    def offer(self, count: int, now: float) -> None:
        for number, each in enumerate(self.pipelines):
            if share := (count + number) // PIPELINES:
                each.unsent.append((now, share))

    def step(self, now: float, patience: float, tally: Tally) -> int:
        for each in self.pipelines:
            self._send(each, now, patience, tally)
        select.select([each.sock for each in self.pipelines], [], [], 0.001)
        return sum(self._receive(each, patience, tally) for each in self.pipelines)

    def _send(self, pipeline: Pipeline, now: float, patience: float, tally: Tally) -> None:
        """Send what the socket takes. Whoever has waited for too long to be sent has given up, and nobody sends more
        where answers are overdue for as long again."""
        overdue = bool(pipeline.waiting) and now - pipeline.waiting[0][0] > 2 * patience
        while pipeline.piece or pipeline.unsent:
            if not pipeline.piece:
                made, count = pipeline.unsent.popleft()
                if overdue or now - made > POOL_PART * patience:
                    tally.late += count
                    continue
                pipeline.waiting.append([made, count])
                pipeline.piece = self.request * count
            try:
                sent = pipeline.sock.send(pipeline.piece[:SEND_BYTES_MAX])
            except BlockingIOError:
                return
            pipeline.piece = pipeline.piece[sent:]

    def _receive(self, pipeline: Pipeline, patience: float, tally: Tally) -> int:
        try:
            data = pipeline.sock.recv(1 << 20)
        except BlockingIOError:
            return 0
        if not data:
            sys.exit("the node closed a connection")
        now, answers, refused = time.perf_counter(), data.count(b"\n"), data.count(b"-OVERLOADED")
        left, in_time = answers, 0
        while left and pipeline.waiting:
            batch = pipeline.waiting[0]
            count = min(left, int(batch[1]))
            batch[1] -= count
            left -= count
            in_time += count if now - batch[0] <= patience else 0
            if not batch[1]:
                pipeline.waiting.popleft()
        # Refusals come as late as what is answered around them.
        good = max(0, in_time - refused)
        tally.refused += refused
        tally.good += good
        tally.late += answers - refused - good
        return answers

    def close(self) -> None:
        for each in self.pipelines:
            each.sock.close()


class HttpClients:
    """Many connections, each with one request at a time; what finds none free waits."""

    busy = POOL_BUSY

    def __init__(self, port: int) -> None:
        self.request = b"PUT /v1/keys/key1 HTTP/1.1\r\nHost: node\r\nContent-Length: %d\r\n\r\n%s" % (len(VALUE), VALUE)
        self.port = port
        self.socks: dict[int, socket.socket] = {}
        self.poll = select.epoll()
        self.free: deque[int] = deque()
        self.waiting: deque[float] = deque()
        self.made: dict[int, float] = {}
        for _ in range(POOL):
            self._connect()

    def _connect(self) -> None:
        sock = socket.create_connection((HOST, self.port))
        sock.setblocking(False)
        self.socks[sock.fileno()] = sock
        self.poll.register(sock, select.EPOLLIN)
        self.free.append(sock.fileno())

    def offer(self, count: int, now: float) -> None:
        self.waiting.extend([now] * count)

    def step(self, now: float, patience: float, tally: Tally) -> int:
        while self.waiting and now - self.waiting[0] > POOL_PART * patience:
            self.waiting.popleft()
            tally.late += 1
        while self.waiting and self.free:
            number = self.free.popleft()
            self.made[number] = self.waiting.popleft()
            self.socks[number].send(self.request)
        answers = 0
        for number, _ in self.poll.poll(0.001):
            data = self.socks[number].recv(1 << 16)
            if not data and number not in self.made:
                # It was idle for long.
                self.free.remove(number)
                self.socks.pop(number).close()
                self._connect()
                continue
            if not data:
                sys.exit("the node closed a connection")
            if b"HTTP/1.1 " not in data:
                continue  # the rest of an answer
            answers += 1
            self.free.append(number)
            in_time = time.perf_counter() - self.made.pop(number) <= patience
            if b" 204 " in data:
                tally.good += in_time
                tally.late += not in_time
            else:
                tally.refused += 1
        return answers

    def close(self) -> None:
        for sock in self.socks.values():
            sock.close()


CLIENTS = {"redis": RedisClients, "http": HttpClients}
REFUSES, BEGINS, REDIS = "Everwrite", "Everwrite that begins all", "Redis"
DASHES = {REFUSES: "", BEGINS: ' stroke-dasharray="6 4"', REDIS: ' stroke-dasharray="2 4"'}


def most(clients: Clients, busy: int, seconds: float, pid: int) -> tuple[float, float]:
    """Requests a second with so many under way, and how many for each second of processor time."""
    tally, start, used = Tally(), time.perf_counter(), cpu_seconds(pid)
    clients.offer(busy, start)
    while (now := time.perf_counter()) < start + seconds:
        clients.offer(clients.step(now, SETTLE_SECONDS_MAX, tally), now)
    good = max(1, tally.good)
    found = good / (now - start), good / max(TICK_SECONDS, cpu_seconds(pid) - used)
    settle(clients, seconds)
    return found


def best_busy(clients: Clients, seconds: float, pid: int) -> int:
    """With how many requests under way the node does most."""
    return max((clients.busy * times for times in BUSY_TIMES), key=lambda busy: most(clients, busy, seconds, pid)[0])


def settle(clients: Clients, patience: float) -> None:
    """Let what is under way come to an end, for some seconds at the most."""
    start = quiet = time.perf_counter()
    while quiet < start + SETTLE_SECONDS_MAX and time.perf_counter() < quiet + 0.2:
        if clients.step(time.perf_counter(), patience, Tally()):
            quiet = time.perf_counter()


def offer(clients: Clients, rate: float, seconds: float, patience: float) -> Tally:
    """Send at a steady rate for so long, and count what comes of it within that time."""
    tally, start, made = Tally(), time.perf_counter(), 0
    while (now := time.perf_counter()) < start + seconds:
        due = int(rate * (now - start)) - made
        if due > 0:
            clients.offer(due, now)
            made += due
        clients.step(now, patience, tally)
    tally.offered = made
    return tally


def recovery(clients: Clients, rate: float, patience: float, seconds: float) -> float:
    """Seconds until nearly all is answered in time again, `seconds` at the most."""
    start = time.perf_counter()
    while (began := time.perf_counter()) < start + seconds:
        tally = offer(clients, rate, RECOVERY_STEP_SECONDS, patience)
        if tally.good >= NORMAL * (tally.good + tally.late + tally.refused) > 0:
            return began - start
    return seconds


def measure(protocol: str, port: int, pid: int, arguments: argparse.Namespace) -> dict[str, Any]:
    """Goodput by load, as a part of the most that the node does; and how long it takes until all is normal again."""
    patience = arguments.deadline_ms / 1000
    clients: Clients = CLIENTS[protocol](port)
    busy = best_busy(clients, arguments.seconds, pid)
    rows, peaks, back = [], [], 0.0
    for load in arguments.loads:
        rounds = []
        for _ in range(arguments.rounds):
            # Anew each time: a shared machine's speed drifts by more than what is measured here.
            peak, usual = most(clients, busy, arguments.seconds, pid)
            offer(clients, load * peak, min(LEAD_SECONDS, arguments.seconds), patience)
            used = cpu_seconds(pid)
            tally = offer(clients, load * peak, arguments.seconds, patience)
            work = tally.good / max(TICK_SECONDS, cpu_seconds(pid) - used) / usual
            back = max(back, recovery(clients, NORMAL_LOAD * peak, patience, RECOVERY_PART_MAX * arguments.seconds))
            rounds.append((tally.good / arguments.seconds / peak, work, tally.refused / max(1, tally.offered)))
            peaks.append(peak)
            settle(clients, patience)
        goodput, work, refused = map(statistics.median, zip(*rounds, strict=True))
        spread = min(rounds)[0], max(rounds)[0]
        rows.append({"load": load, "goodput": goodput, "range": spread, "work": work, "refused": refused})
        print(f"{protocol} {load:g} x: {rows[-1]}", file=sys.stderr)
    clients.close()
    return {"protocol": protocol, "most": statistics.median(peaks), "rows": rows, "recovery_seconds": back}


def drawn(runs: Sequence[dict[str, Any]]) -> str:
    """The plot as SVG: goodput over load, both as parts of the most, a line for each run."""
    width, height, edge = 640, 400, 50
    right = max(row["load"] for run in runs for row in run["rows"])
    top = max(1.2, *(row["goodput"] for run in runs for row in run["rows"]))

    def at(load: float, goodput: float) -> str:
        return (
            f"{edge + load / right * (width - 2 * edge):.1f},{height - edge - goodput / top * (height - 2 * edge):.1f}"
        )

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}"',
        ' font-family="sans-serif" font-size="12">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        f'<path d="M{at(0, top)} L{at(0, 0)} L{at(right, 0)}" stroke="black" fill="none"/>',
        f'<path d="M{at(0, 1)} L{at(right, 1)}" stroke="#bbb" stroke-dasharray="4"/>',
        f'<text x="{width / 2}" y="{height - 12}" text-anchor="middle">offered load / most</text>',
        f'<text x="{edge}" y="{edge - 12}">answers in time / most</text>',
    ]
    for load in sorted({row["load"] for run in runs for row in run["rows"]}):
        x = at(load, 0).partition(",")[0]
        parts.append(f'<text x="{x}" y="{height - edge + 16}" text-anchor="middle">{load:g}</text>')
    for goodput in (0, 0.5, 0.8, 1):
        level = at(0, goodput).partition(",")[2]
        parts.append(f'<text x="{edge - 6}" y="{level}" text-anchor="end">{goodput}</text>')
    for number, run in enumerate(runs):
        color = ("#1f77b4", "#ff7f0e")[run["protocol"] == "http"]
        dashes = DASHES[run["server"]]
        points = " ".join(at(row["load"], row["goodput"]) for row in sorted(run["rows"], key=lambda row: row["load"]))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"{dashes}/>')
        y = height - edge - 16 * (len(runs) - number)
        parts.append(f'<path d="M{edge + 10},{y} h30" stroke="{color}" stroke-width="2"{dashes}/>')
        parts.append(f'<text x="{edge + 46}" y="{y + 4}">{run["protocol"]}, {run["server"]}</text>')
    return "\n".join([*parts, "</svg>", ""])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--protocols", choices=list(CLIENTS), nargs="+", default=list(CLIENTS))
    parser.add_argument("--durability", choices=["always", "interval", "os"], default="os")
    parser.add_argument("--loads", type=float, nargs="+", default=[0.7, 1, 2, 3, 5])
    parser.add_argument("--seconds", type=float, default=3.0, help="for each load")
    parser.add_argument("--rounds", type=int, default=3, help="of each load; medians are shown")
    parser.add_argument("--deadline-ms", type=int, default=500)
    parser.add_argument("--data", type=Path, default=None, help="folder for the data [default: the system's]")
    parser.add_argument("--svg", type=Path, default=None, help="file to draw the plot into")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    runs: list[dict[str, Any]] = []

    def add(server: str, protocol: str, port: int, pid: int) -> None:
        runs.append({"server": server, **measure(protocol, port, pid, arguments)})

    with tempfile.TemporaryDirectory(dir=arguments.data) as folder:
        before = environment(Path(folder))
        # Clients of Redis may say how long they wait; these don't, so that the node is told.
        told = f"--client-timeout-ms={int(TOLD_PART * arguments.deadline_ms)}"
        for server, how in ((REFUSES, told), (BEGINS, "--admit-all=true")):
            place = Path(folder) / how
            place.mkdir()
            with running_region(place, 3, f"--durability={arguments.durability}", how) as region:
                node = region.nodes[0]
                for protocol in arguments.protocols:
                    port = node.redis_port if protocol == "redis" else node.http_port
                    add(server, protocol, port, node.process.pid)
        if "redis" in arguments.protocols:
            with redis_server(Path(folder), "--save", "", "--appendonly", "no") as peer:
                add(REDIS, "redis", peer.port, peer.pid)
    if arguments.svg is not None:
        arguments.svg.write_text(drawn(runs), encoding="utf-8")
    if arguments.output == "json":
        print(json.dumps({"environment": before, "runs": runs}, indent=2))
        return
    for name, value in before.items():
        print(f"{name}: {value}")
    for run in runs:
        print(f"\n{run['protocol']}, {run['server']}: at most {run['most']:,.0f} requests a second")
        print("   load  work  goodput")
        for row in run["rows"]:
            low, high = row["range"]
            bar = "#" * round(BAR * row["goodput"])
            print(
                f"{row['load']:>5.1f} x  {row['work']:>4.2f}  {row['goodput']:>7.2f}  ({low:.2f} to {high:.2f})  {bar}"
            )
        print(f"normal again after {run['recovery_seconds']:.1f} s")


if __name__ == "__main__":
    main()
