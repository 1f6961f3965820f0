"""Server CPU time of every data command beside redis-server, on small and on large keys.

    python -m bench.node.commands
    python -m bench.node.commands --quick --filter '^z'

Each server gets the same pipelines from one connection. Neither syncs to disk; Everwrite also writes its log.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

import hiredis

from bench.harness.command_patterns import KEYS, PATTERNS, WHOLE_KEY, Command, Pattern, many_keys, member
from bench.harness.loads import settle
from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, redis_server

DEPTH_MAX = 50
SIZE_MIN = 2 * DEPTH_MAX
FREED_LATER_MIN = 1000  # elements; waiting for a smaller key would only add idle time
FREEING_POLL_SECONDS = 0.2
WORST_SHOWN = 25
RATIO_TARGET = 5


class ReplyError(Exception):
    """A server has answered a command with an error."""


class Result(NamedTuple):
    """CPU time per command, in microseconds."""

    pattern: str
    size: int
    redis_us: float
    everwrite_us: float

    @property
    def ratio(self) -> float:
        return self.everwrite_us / self.redis_us

    def __str__(self) -> str:
        times = f"{self.redis_us:,.1f} | {self.everwrite_us:,.1f}"
        return f"| `{self.pattern}` | {self.size:,} | {times} | {self.ratio:,.1f} |"


HEADER = "| Command | Elements | Redis, us | Everwrite, us | Ratio |\n|---|---|---|---|---|"


class Client:
    """One connection to a server."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.socket = socket.create_connection((HOST, server.port), timeout=300)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = hiredis.Reader()

    def close(self) -> None:
        self.socket.close()

    def run(self, commands: list[Command]) -> list[Any]:
        """Send a pipeline and return its replies. Raises `ReplyError` if one is an error."""
        self.socket.sendall(b"".join(map(hiredis.pack_command, commands)))
        replies: list[Any] = []
        while len(replies) < len(commands):
            if (reply := self.reader.gets()) is not False:
                replies.append(reply)
            elif data := self.socket.recv(1 << 20):
                self.reader.feed(data)
            else:
                raise ConnectionError(f"{self.server.name} closed the connection")
        for command, reply in zip(commands, replies, strict=True):
            if isinstance(reply, hiredis.ReplyError):
                raise ReplyError(f"{self.server.name}, {command[0]!s}: {reply}")
        return replies

    def load(self, commands: Iterable[Command]) -> None:
        commands = iter(commands)
        while pipeline := list(islice(commands, DEPTH_MAX)):
            self.run(pipeline)

    def finish_work(self) -> None:
        """Wait until the server has freed its deleted keys, and is idle. Everwrite frees them in paced steps."""
        while b"lazyfree_pending_objects:0" not in self.run([("info", "memory")])[0]:
            time.sleep(FREEING_POLL_SECONDS)
        settle([self.server.pid])

    def cpu_seconds(self) -> float:
        """The server's CPU time. The kernel's figure lags for a running thread, so this waits for it to sleep."""
        stat, deadline = Path(f"/proc/{self.server.pid}/stat"), time.monotonic() + 0.1
        while stat.read_bytes().rpartition(b") ")[2].startswith(b"R") and time.monotonic() < deadline:
            time.sleep(0)
        return cpu_seconds(self.server.pid)


class Comparison:
    """Both servers, with keys of one size."""

    def __init__(self, redis: Client, ours: Client, size: int) -> None:
        self.clients = redis, ours
        self.size = size
        self.loaded: set[str | int] = set()
        self.serials = count(1)
        self.random = random.Random(1)
        self.dump = b""

    def prepare(self, pattern: Pattern) -> None:
        """Select the pattern's database, and create the keys that it needs."""
        keys = dict.fromkeys(pattern.keys + ["hash"] * ("{dump}" in pattern.text))
        for client in self.clients:
            client.run([("select", pattern.database)])
            if pattern.database == 1 and 1 not in self.loaded:
                client.load(many_keys(self.size))
            for key in keys:
                if key not in self.loaded:
                    client.load(KEYS[key](key, self.size))
        self.loaded.update(keys, [pattern.database])
        if "{dump}" in pattern.text:
            self.dump = self.clients[0].run([("dump", "hash")])[0]

    def expand(self, text: str, values: list[dict[str, object]]) -> list[Command]:
        commands = [command.split() for command in text.split(" / ") if command]
        return [
            tuple(self.dump if word == "{dump}" else word.format_map(each) for word in command)
            for each in values
            for command in commands
        ]

    def round(self, pattern: Pattern, depth: int) -> list[float]:
        """Each server's CPU seconds per command in one pipeline."""
        size = self.size
        values: list[dict[str, object]] = [
            {"i": i, "j": i + 9, "n": size, "half": size // 2, "member": member(i), "serial": next(self.serials)}
            for i in self.random.sample(range(size), depth)
        ]
        before, measured, after = (self.expand(text, values) for text in (pattern.before, pattern.text, pattern.after))
        spent, waits = [], pattern.frees and size >= FREED_LATER_MIN
        for client in self.clients:
            client.run(before)
            if waits:
                client.finish_work()
            start = client.cpu_seconds()
            client.run(measured)
            if waits:
                client.finish_work()
            spent.append((client.cpu_seconds() - start) / depth)
            client.run(after)
        return spent

    def measure(self, pattern: Pattern, seconds: float, depth_max: int = DEPTH_MAX) -> Result:
        """The medians of rounds that take about `seconds`. The first round may build an index, and does not count."""
        self.prepare(pattern)
        self.round(pattern, 1)
        # Else the pattern would be charged with the flushes and the freeing that earlier ones have caused.
        for client in self.clients:
            client.finish_work()
        rounds = [self.round(pattern, 1)]
        if (slowest := max(rounds[0])) < seconds:
            depth = max(1, min(depth_max, int(seconds / slowest)))
            rounds, deadline = [], time.monotonic() + seconds
            while len(rounds) < 3 or time.monotonic() < deadline:
                rounds.append(self.round(pattern, depth))
        redis_us, everwrite_us = (statistics.median(times) * 1e6 for times in zip(*rounds, strict=True))
        return Result(pattern.text, size=self.size, redis_us=redis_us, everwrite_us=everwrite_us)


def compare(patterns: list[Pattern], size: int, seconds: float, depth_max: int) -> Iterator[Result]:
    """Measure patterns on new servers. Skips those that need a command which this redis-server lacks."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-")))
        servers = (
            stack.enter_context(redis_server(folder, "--save", "", "--appendonly", "no")),
            stack.enter_context(everwrite(folder, "--durability=os")),
        )
        redis, ours = (stack.enter_context(closing(Client(server))) for server in servers)
        comparison = Comparison(redis, ours, size)
        for pattern in patterns:
            try:
                yield comparison.measure(pattern, seconds, depth_max)
            except ReplyError as error:
                if not re.match(r"redis, \w+: ERR unknown command", str(error)):
                    sys.exit(f"`{pattern.text}` failed at {size:,} elements: {error}")
                print(f"skipped `{pattern.text}`: this redis-server lacks a command", file=sys.stderr)


def summary(results: list[Result]) -> str:
    lines = ["| Elements | Commands | Patterns | Geometric mean | Above 5 times |", "|---|---|---|---|---|"]
    partial = [result for result in results if result.pattern.split()[0] not in WHOLE_KEY]
    for size in sorted({result.size for result in results}):
        for name, chosen in (("all", results), ("without whole-key moves", partial)):
            if ratios := [result.ratio for result in chosen if result.size == size]:
                above, mean = sum(ratio > RATIO_TARGET for ratio in ratios), statistics.geometric_mean(ratios)
                lines.append(f"| {size:,} | {name} | {len(ratios)} | {mean:.2f} | {above} |")
    worst = sorted(results, key=lambda result: -result.ratio)[:WORST_SHOWN]
    return "\n".join([*lines, "", "The highest ratios:", "", HEADER, *map(str, worst)])


def _sizes(text: str) -> list[int]:
    sizes = [int(size) for size in text.split(",")]
    if min(sizes) < SIZE_MIN:
        raise argparse.ArgumentTypeError(f"a key needs at least {SIZE_MIN} elements")
    return sizes


def _expression(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text, re.IGNORECASE)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"not a regular expression: {error}") from None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--filter", type=_expression, default="", help="a regular expression that selects patterns")
    parser.add_argument("--quick", action="store_true", help="default to --sizes 100,5000 --seconds 0.01")
    parser.add_argument("--sizes", type=_sizes, help="elements per key (default: 100,100000)")
    parser.add_argument("--seconds", type=float, help="per pattern and size (default: 0.2)")
    parser.add_argument("--info", action="store_true", help="only a plain INFO, unpipelined, as clients send it")
    parser.add_argument("--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    sizes = options.sizes or [100, 5000 if options.quick else 100_000]
    seconds = options.seconds or (0.01 if options.quick else 0.2)
    patterns = [pattern for pattern in PATTERNS if options.filter.search(pattern.text)]
    if options.info:
        patterns = [Pattern("info", before="set greeting hello")]
    if not patterns:
        parser.error(f"no pattern matches {options.filter.pattern!r}")
    machine, table = environment(Path(tempfile.gettempdir())), options.output == "table"
    if table:
        print(*(f"{name}: {value}" for name, value in machine.items()), "", HEADER, sep="\n")
    results = []
    for size in sizes:
        for result in compare(patterns, size, seconds, 1 if options.info else DEPTH_MAX):
            results.append(result)
            if table:
                print(result, flush=True)
    if table:
        print("", summary(results), sep="\n")
    else:
        print(json.dumps({"environment": machine, "results": [result._asdict() for result in results]}, indent=2))


if __name__ == "__main__":
    main()
