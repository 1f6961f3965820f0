"""A load at a fixed rate, whatever the server does, and the latency of each request from the time it was due."""

from __future__ import annotations

import random
import select
import socket
import time
from array import array
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache

import hiredis
import numpy as np
import numpy.typing as npt

from bench.harness.processes import HOST

TICK_SECONDS = 0.001
CONNECTIONS = 8  # for each command, so that a GET is not behind its own client's SET
DRAIN_SECONDS = 30.0
RANDOM_BYTES = 1 << 24


@dataclass(frozen=True)
class Workload:
    """Requests per second, on uniformly random keys. Values are random bytes."""

    gets: int
    sets: int
    keys: int
    value_bytes: int
    ttl_seconds: int = 86_400


@dataclass
class Latencies:
    """One command's replies, in batches: seconds from the start until they were due, their latency, their number."""

    due: array[float] = field(default_factory=lambda: array("d"))
    seconds: array[float] = field(default_factory=lambda: array("d"))
    counts: array[int] = field(default_factory=lambda: array("l"))
    errors: int = 0
    unanswered: int = 0

    def between(self, start: float, end: float) -> npt.NDArray[np.float64]:
        """The latency in milliseconds of each request that was due in this period."""
        due = np.frombuffer(self.due)
        chosen = (start <= due) & (due < end)
        return 1000 * np.repeat(np.frombuffer(self.seconds)[chosen], np.asarray(self.counts)[chosen])


@dataclass
class _Connection:
    sock: socket.socket
    latencies: Latencies
    reader: hiredis.Reader = field(default_factory=hiredis.Reader)
    unsent: bytearray = field(default_factory=bytearray)
    waiting: deque[list[float]] = field(default_factory=deque)  # [time due, requests]

    def send(self) -> None:
        try:
            del self.unsent[: self.sock.send(self.unsent)]
        except BlockingIOError:
            return

    def receive(self, start: float) -> None:
        if not (data := self.sock.recv(1 << 18)):
            raise ConnectionError("the server closed a connection")
        now, left, out = time.perf_counter() - start, 0, self.latencies
        self.reader.feed(data)
        while (reply := self.reader.gets()) is not False:
            left += 1
            out.errors += isinstance(reply, hiredis.ReplyError)
        while left:
            due, count = batch = self.waiting[0]
            taken = min(left, int(count))
            out.due.append(due)
            out.seconds.append(now - due)
            out.counts.append(taken)
            left -= taken
            batch[1] -= taken
            if not batch[1]:
                self.waiting.popleft()


@cache
def _noise() -> bytes:
    """Made once, because that takes CPU time from the server under test."""
    return random.randbytes(RANDOM_BYTES)


class Requests:
    """Encodes the commands of a workload."""

    def __init__(self, workload: Workload) -> None:
        self._keys, self._size = workload.keys, workload.value_bytes
        self._noise = _noise()
        self._ttl_seconds = workload.ttl_seconds

    def get(self) -> bytes:
        """GET of a random key."""
        return b"*2\r\n$3\r\nGET\r\n$16\r\nkey:%012d\r\n" % int(random.random() * self._keys)

    def set(self, key: bytes = b"", ttl_seconds: int = 0) -> bytes:
        """SET EX of a key, by default a random one."""
        at, ttl = int(random.random() * (RANDOM_BYTES - self._size)), b"%d" % (ttl_seconds or self._ttl_seconds)
        key = key or b"key:%012d" % int(random.random() * self._keys)
        return b"*5\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n$2\r\nEX\r\n$%d\r\n%b\r\n" % (
            len(key), key, self._size, self._noise[at : at + self._size], len(ttl), ttl,
        )  # fmt: skip


def store(port: int, commands: Sequence[bytes]) -> None:
    """Run writes as one pipeline. Raises RuntimeError unless each is answered with OK."""
    with socket.create_connection((HOST, port)) as sock, sock.makefile("rb") as stream:
        sock.sendall(b"".join(commands))
        for _ in commands:
            if (reply := stream.readline()) != b"+OK\r\n":
                raise RuntimeError(f"a write has failed: {reply!r}")


def run(port: int, workload: Workload, seconds: float) -> dict[str, Latencies]:
    """Send the workload for so long, and wait for its replies. Returns the latencies of "GET" and "SET"."""
    requests, results = Requests(workload), {"GET": Latencies(), "SET": Latencies()}
    with ExitStack() as stack, select.epoll() as poller:
        by_descriptor: dict[int, _Connection] = {}
        pools: list[list[_Connection]] = []
        for latencies in results.values():
            pools.append([])
            for _ in range(CONNECTIONS):
                sock = stack.enter_context(socket.create_connection((HOST, port)))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setblocking(False)
                poller.register(sock, select.EPOLLIN)
                by_descriptor[sock.fileno()] = connection = _Connection(sock, latencies)
                pools[-1].append(connection)
        streams = list(zip(pools, (workload.gets, workload.sets), (requests.get, requests.set), strict=True))
        start, tick, ticks = time.perf_counter(), 0, round(seconds / TICK_SECONDS)
        while (now := time.perf_counter() - start) < seconds + DRAIN_SECONDS:
            while tick < ticks and tick * TICK_SECONDS <= now:
                for pool, rate, encode in streams:
                    if count := int((tick + 1) * rate * TICK_SECONDS) - int(tick * rate * TICK_SECONDS):
                        connection = pool[tick % CONNECTIONS]
                        connection.unsent += b"".join([encode() for _ in range(count)])
                        connection.waiting.append([tick * TICK_SECONDS, count])
                tick += 1
            for connection in by_descriptor.values():
                if connection.unsent:
                    connection.send()
            if tick == ticks and not any(each.waiting for each in by_descriptor.values()):
                break
            # epoll itself rounds a timeout up to milliseconds.
            wait = tick * TICK_SECONDS - (time.perf_counter() - start) if tick < ticks else TICK_SECONDS
            if select.select([poller], [], [], max(wait, 0))[0]:
                for descriptor, _ in poller.poll(0):
                    by_descriptor[descriptor].receive(start)
        for connection in by_descriptor.values():
            connection.latencies.unanswered += int(sum(count for _, count in connection.waiting))
    return results
