"""Clients that run the transaction workloads at real nodes, and record their histories."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import redis

from tests.cluster.processes import READY_SECONDS, Node
from tests.cluster.quorum_load import NOT_APPLIED, Client, NotApplied, Unknown
from tests.support import eventually
from tests.support.models.serializability import Call
from tests.support.models.workloads import Request, Workload, plain

__all__ = ["History", "Traffic", "running_clients", "send"]

CLIENTS_PER_NODE = 4
THINK_SECONDS = 0.02
ERROR_PAUSE_SECONDS = 0.05
REFUSALS = (*NOT_APPLIED, "OVERLOADED", "EXECABORT", "NOTCONNECTED")


@dataclass
class History:
    """The calls of one workload."""

    workload: Workload
    calls: list[Call] = field(default_factory=list)


class Answer(NamedTuple):
    """The outcome of a request. `call`: None if it has no transaction. `error`: the first one, led by its code."""

    replies: list[Any]
    call: Call | None
    error: str | None


def send(client: Client, node: Node, request: Request, *, may_lag: bool = False) -> Answer:
    """Send a request once. After an error the client reconnects, which ends any WATCH."""
    start = time.monotonic()
    try:
        raw = client.call(node, *request.pipeline)
    except (NotApplied, Unknown) as error:
        raw = [error]
    end, replies = time.monotonic(), plain(raw)
    if errors := [_text_of(each) for each in raw if isinstance(each, Exception)]:
        client.close()
    call = None
    if request.transaction is not None:
        failed = isinstance(raw[-1], Exception)
        results = None if failed else request.results(replies)
        refused = errors[-1].startswith(REFUSALS) if failed else results is None
        call = Call(request.transaction, start, end, results, node.name, refused, may_lag)
    return Answer(replies, call, errors[0] if errors else None)


def _text_of(error: Exception) -> str:
    codes = {
        NotApplied: "NOTCONNECTED ",
        Unknown: "DISCONNECTED ",
        redis.BusyLoadingError: "LOADING ",
        redis.exceptions.ExecAbortError: "EXECABORT ",
    }
    return codes.get(type(error), "") + str(error)


@dataclass
class _Session:
    """One client's errors, and the times at which it finished an operation without one."""

    node: Node
    may_lag: bool
    errors: list[str] = field(default_factory=list)
    successes: list[float] = field(default_factory=list)


class Traffic:
    """Clients that each stay at one node: writers at `nodes`, and readers at the `remote` nodes."""

    def __init__(self, histories: Sequence[History], nodes: Sequence[Node], remote: Sequence[Node]) -> None:
        self.sessions = [_Session(node, node in remote) for node in (*nodes * CLIENTS_PER_NODE, *remote)]
        self.stopping = threading.Event()
        self._histories = histories

    def work(self, session: _Session, rng: random.Random) -> None:
        """Be one client until `stopping` is set."""
        with closing(Client(protocol=2)) as client:
            while not self.stopping.wait(rng.expovariate(1 / THINK_SECONDS)):
                if (error := self._operate(client, session, rng)) is None:
                    session.successes.append(time.monotonic())
                else:
                    session.errors.append(error)
                    self.stopping.wait(ERROR_PAUSE_SECONDS)

    def _operate(self, client: Client, session: _Session, rng: random.Random) -> str | None:
        history = rng.choice(self._histories)
        workload, replies = history.workload, None
        operation = (each for each in [workload.snapshot()]) if session.may_lag else workload.operation(rng)
        with suppress(StopIteration):
            while True:
                replies, call, error = send(client, session.node, operation.send(replies), may_lag=session.may_lag)
                if call is not None:
                    history.calls.append(call)
                if error is not None:
                    return error
        return None

    def wait_progress(self, nodes: Sequence[Node], operations: int = 10) -> None:
        """Wait until every client of these nodes has finished so many more operations."""
        goals = [(each, len(each.successes) + operations) for each in self.sessions if each.node in nodes]
        for session, goal in goals:
            try:
                eventually(lambda: len(session.successes) >= goal, seconds=READY_SECONDS)  # noqa: B023
            except AssertionError:
                raise AssertionError(f"a client of {session.node.name} is stuck: {session.errors[-3:]}") from None

    def errors(self, nodes: Sequence[Node]) -> list[str]:
        """The errors that clients of these nodes have seen."""
        return [error for each in self.sessions if each.node in nodes for error in each.errors]

    def pause_seconds(self, nodes: Sequence[Node]) -> float:
        """The longest time between two successful operations of a client of these nodes."""
        times = (each.successes for each in self.sessions if each.node in nodes)
        return max(later - earlier for each in times for earlier, later in pairwise(each))


@contextmanager
def running_clients(
    histories: Sequence[History], nodes: Sequence[Node], remote: Sequence[Node], rng: random.Random
) -> Iterator[Traffic]:
    """Clients that run during the block. Raises what any of them has raised."""
    traffic = Traffic(histories, nodes, remote)
    with ThreadPoolExecutor(len(traffic.sessions)) as pool:
        running = [pool.submit(traffic.work, each, random.Random(rng.random())) for each in traffic.sessions]
        try:
            yield traffic
        finally:
            traffic.stopping.set()
            for each in running:
                each.result()
