"""Clients whose replies depend on time, which the sequential model lacks: blocking pops, and a lock with a TTL."""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from tests.cluster.processes import Node
from tests.cluster.quorum_load import Client
from tests.cluster.transaction_load import Answer, send
from tests.support.models.workloads import Request

__all__ = ["TimedClients", "timed_clients"]

PAUSE_SECONDS = 0.03
LOCK_MS = 200
ROUNDING_MS = 2


class TimedClients:
    """A producer that also contends for the lock, and a blocking consumer, at each node."""

    def __init__(self, prefix: str) -> None:
        self.stopping = threading.Event()
        self.errors: defaultdict[str, list[str]] = defaultdict(list)  # by node
        self.pushed: list[str] = []
        self.delivered: list[str] = []
        self.locked: list[tuple[float, float]] = []
        self._failed_pops: list[str] = []
        self._waiting, self._taken, self._lock = (prefix + name for name in ("waiting", "taken", "lock"))
        self._numbers = itertools.count()

    def produce(self, node: Node) -> None:
        with closing(Client(protocol=2)) as client:
            while not self.stopping.wait(PAUSE_SECONDS):
                job = f"job{next(self._numbers)}"
                if self._send(client, node, "RPUSH", self._waiting, job).error is None:
                    self.pushed.append(job)
                start = time.monotonic()
                if self._send(client, node, "SET", self._lock, job, "NX", "PX", LOCK_MS).replies == ["OK"]:
                    self.locked.append((start, time.monotonic()))

    def consume(self, node: Node) -> None:
        with closing(Client(protocol=2)) as client:
            while not self.stopping.is_set():
                answer = self._send(client, node, "BLMOVE", self._waiting, self._taken, "LEFT", "RIGHT", "0.5")
                if answer.error is not None:
                    self._failed_pops.append(answer.error)
                    self.stopping.wait(PAUSE_SECONDS)
                elif answer.replies[0] is not None:
                    self.delivered.append(answer.replies[0])

    def _send(self, client: Client, node: Node, *command: Any) -> Answer:
        answer = send(client, node, Request([command]))
        if answer.error is not None:
            self.errors[node.name].append(answer.error)
        return answer

    def violations(self, node: Node) -> Iterator[str]:
        """Compare what the stopped clients saw with the lists at `node`."""
        with node.client(decode_responses=True) as client:
            waiting, taken = client.pipeline().lrange(self._waiting, 0, -1).lrange(self._taken, 0, -1).execute()
        for what, jobs in (("stored", waiting + taken), ("delivered", self.delivered)):
            if repeated := [job for job, count in Counter(jobs).items() if count > 1]:
                yield f"{what} twice: {repeated}"
        if lost := set(self.pushed) - {*waiting, *taken}:
            yield f"lost: {sorted(lost)}"
        if undone := set(self.delivered) - set(taken):
            yield f"delivered, but not taken: {sorted(undone)}"
        if len(unseen := set(taken) - set(self.delivered)) > len(self._failed_pops):
            yield f"taken without a reply or an error: {sorted(unseen)}"
        for one, other in itertools.combinations(self.locked, 2):
            if (within := 1000 * (max(one[1], other[1]) - min(one[0], other[0]))) < LOCK_MS - ROUNDING_MS:
                yield f"a lock of {LOCK_MS} ms was won twice within {within:.0f} ms"
        if not self.delivered or len(self.locked) < 2:
            yield f"only {len(self.delivered)} jobs were delivered, and the lock was won {len(self.locked)} times"


@contextmanager
def timed_clients(nodes: Sequence[Node], tag: str, number: int) -> Iterator[TimedClients]:
    """Clients that run during the block, on new keys for each `number`. Raises what any of them has raised."""
    clients = TimedClients(f"{{{tag}}}timed-{number}-")
    with ThreadPoolExecutor(2 * len(nodes)) as pool:
        running = [pool.submit(work, node) for node in nodes for work in (clients.produce, clients.consume)]
        try:
            yield clients
        finally:
            clients.stopping.set()
            for each in running:
                each.result()
