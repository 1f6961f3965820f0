"""The serializability checker accepts what Redis does, and names each anomaly."""

from __future__ import annotations

import itertools
import random
from contextlib import suppress
from dataclasses import replace

import hiredis
import pytest

from tests.support.differential import redis_server
from tests.support.models.serializability import Call, Transaction, violations
from tests.support.models.workloads import WORKLOADS, Request, Workload, plain
from tests.support.sampling import FIRST_SEED, sized
from tests.support.serving import Peer, served


def increment(name: str, start: float, position: int | None, **more) -> Call:
    transaction = Transaction(name, (("RPUSH", "journal", name), ("INCRBY", "n", 1)))
    return Call(transaction, start, start + 1, position and [position, position], **more)


def read(journal: str, start: float, value: int | None = None, **more) -> Call:
    transaction = Transaction(None, (("LLEN", "journal"), ("LRANGE", "journal", 0, -1), ("GET", "n")))
    shown = str(value or len(journal)) if journal else None
    return Call(transaction, start, start + 1, [len(journal), list(journal), shown], **more)


def kinds(calls: list[Call], final: Call) -> list[str]:
    return [each.kind for each in violations(calls, final)]


ACKNOWLEDGED, UNKNOWN = increment("a", 0, 1), increment("a", 0, None)


@pytest.mark.parametrize(
    ("calls", "journal"),
    [
        pytest.param([increment("a", 0, 2), increment("b", 0.5, 1)], "ba", id="concurrent writes"),
        pytest.param([ACKNOWLEDGED, read("", 0.5), read("a", 0.2)], "a", id="concurrent reads"),
        pytest.param([UNKNOWN, increment("b", 5, 1)], "b", id="discarded"),
        pytest.param([UNKNOWN, increment("b", 5, 2)], "ab", id="committed"),
        pytest.param([ACKNOWLEDGED, read("", 5, may_lag=True)], "a", id="a lagging region"),
    ],
)
def test_serializable_histories_pass(calls: list[Call], journal: str) -> None:
    assert kinds(calls, read(journal, 99)) == []


@pytest.mark.parametrize(
    ("calls", "journal", "kind"),
    [
        ([ACKNOWLEDGED], "", "lost write"),
        ([], "a", "phantom write"),
        ([UNKNOWN], "aa", "repeated write"),
        ([replace(UNKNOWN, refused=True)], "a", "refused write applied"),
        ([UNKNOWN, read("a", 2, may_lag=True)], "", "discarded write seen"),
        ([ACKNOWLEDGED, read("", 5)], "a", "real-time order"),
        ([UNKNOWN, read("a", 2), read("", 5)], "a", "real-time order"),
        ([increment("a", 0, 2), increment("b", 5, 1)], "ba", "real-time order"),
        ([read("a", 0, may_lag=True), increment("a", 5, 1)], "a", "real-time order"),
        ([UNKNOWN, increment("b", 5, 1)], "ab", "wrong reply"),
        ([ACKNOWLEDGED, increment("b", 2, 2), read("ab", 5, value=1, may_lag=True)], "ab", "torn snapshot"),
    ],
)
def test_anomalies_are_named(calls: list[Call], journal: str, kind: str) -> None:
    assert kinds(calls, read(journal, 99))[0] == kind


def test_a_discarded_transaction_may_leave_no_part_behind() -> None:
    assert kinds([UNKNOWN, increment("b", 5, 1)], read("b", 99, value=2)) == ["wrong reply"]


def test_a_late_write_fails_even_at_the_end_of_the_journal() -> None:
    def withdrawal(name: str) -> Transaction:
        return Transaction(name, (("RPUSH", "journal", name), ("GET", "n"), ("INCRBY", "n", -1)), minimum=1)

    calls = [ACKNOWLEDGED, Call(withdrawal("b"), 2, 3, None), Call(withdrawal("c"), 4, 5, [2, "1", 0])]
    assert kinds(calls, read("acb", 99, value=-1)) == ["wrong reply"]
    watching = replace(UNKNOWN, transaction=replace(UNKNOWN.transaction, watched=((("GET", "n"), None),)))
    assert kinds([watching, increment("b", 5, 1)], read("ba", 99)) == ["WATCH ignored"]


def interleaved_history(port: int, workload: Workload) -> tuple[list[Call], Call]:
    rng, clock, reader, calls = random.Random(FIRST_SEED + 1), itertools.count(), hiredis.Reader(), []

    def send(peer: Peer, request: Request) -> list:
        reader.feed(b"".join(peer.ask(*command) for command in request.pipeline))
        replies = [plain(reader.gets()) for _ in request.pipeline]
        if request.transaction is not None:
            results = request.results(replies)
            calls.append(Call(request.transaction, next(clock), next(clock), results, refused=results is None))
        return replies

    def client(peer: Peer):
        while True:
            operation, replies = workload.operation(rng), None
            with suppress(StopIteration):
                while request := operation.send(replies):
                    yield
                    replies = send(peer, request)

    with Peer(port) as one, Peer(port) as other, Peer(port) as last:
        send(one, workload.setup())
        for each in rng.choices([client(one), client(other)], k=sized(100, 5000)):
            next(each)
        send(last, workload.snapshot(whole=True))
    return calls[:-1], calls[-1]


@pytest.mark.slow
@pytest.mark.parametrize("server", [redis_server, served])
def test_the_model_agrees_with_a_single_server(server, tmp_path) -> None:
    with server(tmp_path) as running:
        for name, workload in WORKLOADS.items():
            assert violations(*interleaved_history(running.port, workload(name))) == []
