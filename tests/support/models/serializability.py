"""A checker of strict serializability for transactions on keys of one replica set. Sans-I/O.

Each write transaction first appends its name to one list, the *journal*, and each read-only one first reads the
journal's length. The final journal is then the only possible serial order, so no search is needed: the checker replays
it on a sequential model, and compares every reply and the real-time order.

A transaction with an unknown outcome takes effect whole at its place in the journal, or not at all. One that was
computed earlier and merged later does not match the replay.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.support.models.sequential_redis import Command, SequentialRedis

__all__ = ["Call", "Transaction", "Violation", "violations"]


@dataclass(frozen=True, slots=True)
class Transaction:
    """Commands that run atomically.

    A write has a unique `name` and begins with `RPUSH journal name`. A read has none, and begins with `LLEN journal`
    and an `LRANGE` of the journal. With a `minimum`, it stops after its second command if that replies with less.
    `watched`: reads made under WATCH, with the replies that must still hold when it commits.
    """

    name: str | None
    commands: tuple[Command, ...]
    minimum: int | None = None
    watched: tuple[tuple[Command, Any], ...] = ()

    def apply(self, model: SequentialRedis) -> list[Any]:
        """Run it on the model; returns the replies."""
        replies = [model.run(command) for command in self.commands[:2]]
        if self.minimum is not None and int(replies[1] or 0) < self.minimum:
            return replies
        return replies + [model.run(command) for command in self.commands[2:]]


@dataclass(frozen=True, slots=True)
class Call:
    """A transaction as its client at `node` saw it, between two times of one clock.

    Without `replies` its outcome is unknown, unless it was `refused`. A read that `may_lag`, as in another region, must
    see a prefix of the serial order, but not the latest one.
    """

    transaction: Transaction
    start: float
    end: float
    replies: list[Any] | None
    node: str = ""
    refused: bool = False
    may_lag: bool = False

    def __str__(self) -> str:
        return f"{self.transaction.name or 'a read'} at {self.node} ({self.start:.3f} to {self.end:.3f})"


class Violation(NamedTuple):
    """An anomaly, and the evidence for it."""

    kind: str
    detail: str


def violations(calls: Sequence[Call], final: Call) -> list[Violation]:
    """The first violation of each kind; none if the history is strictly serializable.

    `final` is a read of the whole journal and of every key, begun after all `calls` have ended.
    """
    assert final.replies is not None, "the final read needs an answer"
    journal: list[str] = final.replies[1]
    writes = {call.transaction.name: call for call in calls if call.transaction.name is not None}
    reads = [call for call in (*calls, final) if call.transaction.name is None and call.replies is not None]
    order = _serial_order(journal, writes, reads)
    first: dict[str, Violation] = {}
    for each in (*_check_journal(journal, writes, reads), *_check_real_time(order), *_check_replies(order)):
        first.setdefault(each.kind, each)
    return list(first.values())


def _check_journal(journal: list[str], writes: dict[str, Call], reads: list[Call]) -> Iterator[Violation]:
    counts = Counter(journal)
    for name, count in counts.items():
        if name not in writes:
            yield Violation("phantom write", f"no client sent {name}")
        elif writes[name].refused:
            yield Violation("refused write applied", str(writes[name]))
        elif count > 1:
            yield Violation("repeated write", f"{writes[name]} took effect {count} times")
    for name, call in writes.items():
        if call.replies is not None and name not in counts:
            yield Violation("lost write", str(call))
    for call in reads:
        if discarded := [name for name in call.replies[1] if name not in counts]:
            yield Violation("discarded write seen", f"{call} saw {discarded}")


def _serial_order(journal: list[str], writes: dict[str, Call], reads: list[Call]) -> list[Call]:
    # Reads of one state commute, and the order of their starts never contradicts real time.
    after: defaultdict[int, list[Call]] = defaultdict(list)
    for call in sorted(reads, key=lambda call: call.start):
        after[min(call.replies[0], len(journal))].append(call)
    order = after[0]
    for length, name in enumerate(journal, 1):
        order += [writes[name], *after[length]] if name in writes else after[length]
    return order


def _check_real_time(order: list[Call]) -> Iterator[Violation]:
    latest, latest_start = None, -math.inf
    for call in order:
        if call.replies is not None and call.end < latest_start:
            yield Violation("real-time order", f"{latest} is ordered before {call}")
        if call.start > latest_start and not call.may_lag:
            latest, latest_start = call, call.start


def _check_replies(order: list[Call]) -> Iterator[Violation]:
    model = SequentialRedis()
    for call in order:
        for command, seen in call.transaction.watched:
            if (value := model.run(command)) != seen:
                yield Violation("WATCH ignored", f"{call} read {seen!r} by {command}, but committed on {value!r}")
        expected = call.transaction.apply(model)
        if call.replies is not None and call.replies != expected:
            compared = zip(call.transaction.commands, call.replies, expected, strict=False)
            wrong = [f"{command} gave {got!r}, not {right!r}" for command, got, right in compared if got != right]
            kind = "torn snapshot" if call.may_lag else "wrong reply"
            yield Violation(kind, f"{call}: {wrong[0] if wrong else call.replies}")
