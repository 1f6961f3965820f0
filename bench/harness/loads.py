"""Load on groups of server processes, compared in interleaved rounds."""

from __future__ import annotations

import itertools
import random
import selectors
import socket
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

from bench.harness.processes import HOST, Server, cpu_seconds
from bench.node.servers import CLIENTS, VALUE_BYTES, run_benchmark

# Requests per connection in the first run, which estimates the rate; each is `pipeline` commands.
TRIAL_ROUND_TRIPS = 20
# After a run, processes count as busy while they use more than this share of a core in each step.
BUSY_SHARE = 0.25
SETTLE_STEP_SECONDS = 0.02
SETTLE_SECONDS_MAX = 10.0


@dataclass(frozen=True)
class Target:
    """`clients` connections to each of `servers`. The CPU of `pids` is charged to their requests.

    A run ends when these processes and those `downstream` are idle again. With a `token`, each connection starts with
    EW.TOKEN, and requests are unpipelined.
    """

    name: str
    servers: Sequence[Server]
    pids: Sequence[int]
    clients: int = CLIENTS
    downstream: Sequence[int] = ()
    token: bytes | None = None


@dataclass(frozen=True)
class Sample:
    """One run, or the medians of several. CPU is per request; runs with a token measure no latency."""

    requests_per_second: float
    p99_ms: float
    cpu_us: float
    cpu_us_by_process: Sequence[float]


def fill(target: Target, keys: int) -> None:
    """Write enough random keys that a GET finds 95% of them."""
    run(target, "SET", 16, 3 * keys, keys)


def compare(
    targets: Sequence[Target], command: str, pipeline: int, keys: int, rounds: int, seconds: float
) -> list[Sample]:
    """The median of each target over `rounds` runs of about `seconds`, in alternating order."""
    rates = {target.name: run(target, command, pipeline, 0, keys).requests_per_second for target in targets}
    samples: dict[str, list[Sample]] = {target.name: [] for target in targets}
    for number in range(rounds):
        for target in reversed(targets) if number % 2 else targets:
            sample = run(target, command, pipeline, int(rates[target.name] * seconds), keys)
            samples[target.name].append(sample)
            rates[target.name] = sample.requests_per_second
            label = f"{command} -P {pipeline} {target.name}"
            print(f"{label:<40} {sample.requests_per_second:>10,.0f}/s {sample.cpu_us:8.1f} us", file=sys.stderr)
    return [_median(runs) for runs in samples.values()]


def run(target: Target, command: str, pipeline: int, requests: int, keys: int) -> Sample:
    """Send about `requests` commands, or more if that is too few to measure. Raises RuntimeError on an error reply."""
    each = max(requests // len(target.servers), TRIAL_ROUND_TRIPS * target.clients * pipeline)

    def drive(server: Server) -> tuple[float, float]:
        if target.token is not None:
            return _run_with_token(server, command, each, keys, target.clients, target.token), 0.0
        sample = run_benchmark(server, command, pipeline, each, keys, target.clients)
        return sample.requests_per_second, sample.latency_p99_ms

    before = [cpu_seconds(pid) for pid in target.pids]
    with ThreadPoolExecutor(len(target.servers)) as pool:
        rates, latencies = zip(*pool.map(drive, target.servers), strict=True)
    settle([*target.pids, *target.downstream])
    total = each * len(target.servers)
    cpu_us = [(cpu_seconds(pid) - was) / total * 1e6 for pid, was in zip(target.pids, before, strict=True)]
    # All drivers send the same number of requests, so the slowest one ends the run.
    return Sample(min(rates) * len(rates), max(latencies), sum(cpu_us), cpu_us)


def settle(pids: Sequence[int]) -> None:
    """Wait for asynchronous replicas, whose work belongs to this run and would slow down the next."""
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < deadline:
        before = [cpu_seconds(pid) for pid in pids]
        time.sleep(SETTLE_STEP_SECONDS)
        used = max(cpu_seconds(pid) - was for pid, was in zip(pids, before, strict=True))
        if used < BUSY_SHARE * SETTLE_STEP_SECONDS:
            return


def _median(runs: Sequence[Sample]) -> Sample:
    return Sample(
        statistics.median(each.requests_per_second for each in runs),
        statistics.median(each.p99_ms for each in runs),
        statistics.median(each.cpu_us for each in runs),
        [statistics.median(column) for column in zip(*(each.cpu_us_by_process for each in runs), strict=True)],
    )


def _encode(*arguments: bytes) -> bytes:
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%s\r\n" % (len(each), each) for each in arguments)


def _read_reply(connection: socket.socket) -> None:
    """Consume a status, a null or a bulk string without line breaks."""
    reply = b""
    while reply.count(b"\r\n") < (2 if reply.startswith(b"$") and not reply.startswith(b"$-") else 1):
        if not (received := connection.recv(4096)):
            raise RuntimeError("the server closed the connection")
        reply += received
    if reply.startswith(b"-"):
        raise RuntimeError(reply.decode(errors="replace").strip())


def _run_with_token(server: Server, command: str, requests: int, keys: int, clients: int, token: bytes) -> float:
    """Requests per second of redis-benchmark's unpipelined SET or GET, on connections that have sent EW.TOKEN."""
    value = [b"x" * VALUE_BYTES] if command == "SET" else []
    unsent = iter([_encode(command.encode(), b"key:%012d" % random.randrange(keys), *value) for _ in range(requests)])
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        connections = [stack.enter_context(socket.create_connection((HOST, server.port))) for _ in range(clients)]
        for connection in connections:
            connection.sendall(_encode(b"EW.TOKEN", token))
            _read_reply(connection)
        began = time.monotonic()
        for connection, request in zip(connections, itertools.islice(unsent, clients), strict=True):
            connection.sendall(request)
            selector.register(connection, selectors.EVENT_READ, connection)
        while selector.get_map():
            for ready, _ in selector.select():
                _read_reply(ready.data)
                if following := next(unsent, None):
                    ready.data.sendall(following)
                else:
                    selector.unregister(ready.data)
        return requests / (time.monotonic() - began)
