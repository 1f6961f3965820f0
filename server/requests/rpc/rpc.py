"""Peer RPC: one driver, `call_peers`, and the strategies that tell it which nodes to call and when to stop.

A strategy is a sans-I/O state machine for one request. `Remote` carries the individual calls.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import trio

from everwrite.errors import EverwriteError, ReadTimeout, Unavailable, WriteTimeout

__all__ = [
    "Call",
    "Hedge",
    "Hedged",
    "InTurn",
    "NextCalls",
    "Outcome",
    "Quorum",
    "Replies",
    "Request",
    "Server",
    "Strategy",
    "Threshold",
    "call_one",
    "call_peers",
    "everybody",
    "no_answer",
    "not_done",
    "seconds_until",
]

# Pause before nodes that failed are called again: rings and leaders change.
RETRY_SECONDS: Final = 0.02
# How often a retried read checks that the node that it waits for is still a candidate.
RECHECK_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one call. `data` is None unless the node answered; `refused` is its reason for refusing.

    `sent`: the node may have executed an unanswered call.
    """

    data: bytes | None
    refused: str = ""
    sent: bool = True


# Calls a node by name, with a request kind, a payload and a timeout in seconds.
Call = Callable[[str, int, bytes, float], Awaitable[Outcome]]
# Answers a payload within a timeout in seconds.
Server = Callable[[bytes, float], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class Request[T]:
    """A payload for any number of nodes. Each call may take at most `seconds_max`.

    `accept` gets each decoded answer and the seconds that are left. An answer for which either raises `EverwriteError`
    or `MsgspecError` counts as lost.
    """

    call: Call
    kind: int
    payload: bytes
    decode: Callable[[bytes], T]
    seconds_max: float = math.inf
    accept: Callable[[T, float], Awaitable[None]] | None = None

    async def __call__(self, node: str, seconds: float) -> T | Outcome:
        """The decoded answer of a node, or the `Outcome` of the failed call."""
        deadline = trio.current_time() + min(seconds, self.seconds_max)
        outcome = await self.call(node, self.kind, self.payload, min(seconds, self.seconds_max))
        if outcome.data is None:
            return outcome
        try:
            answer = self.decode(outcome.data)
            if self.accept is not None:
                await self.accept(answer, deadline - trio.current_time())
        except EverwriteError, msgspec.MsgspecError:
            return Outcome(None)
        return answer


@dataclass(slots=True)
class Replies[T]:
    """The state of a request by node, in order of arrival. `failures` has the latest failure of each node."""

    answers: dict[str, T] = field(default_factory=dict)
    failures: dict[str, Outcome] = field(default_factory=dict)
    pending: set[str] = field(default_factory=set)

    def record(self, node: str, result: T | Outcome) -> None:
        """Note the end of a call."""
        self.pending.discard(node)
        self.failures.pop(node, None)
        if isinstance(result, Outcome):
            self.failures[node] = result
        else:
            self.answers[node] = result

    @property
    def first(self) -> T | None:
        """The earliest answer, if there is one."""
        return next(iter(self.answers.values()), None)

    @property
    def maybe_executed(self) -> bool:
        """Whether a node may have executed the request without answering."""
        return any(failure.sent for failure in self.failures.values())


class NextCalls(NamedTuple):
    """The nodes to call now, and when to consult the strategy again if no call ends earlier."""

    nodes: Sequence[str] = ()
    wake_at: float = math.inf


class Strategy(Protocol):
    """Decides which nodes a request goes to."""

    def step(self, replies: Replies[Any], now: float, /) -> NextCalls | None:
        """The next step; None when the request is finished. Never names a node whose call is pending."""
        ...


async def call_peers[T](
    send: Callable[[str, float], Awaitable[T | Outcome]], strategy: Strategy, deadline: float = math.inf
) -> Replies[T]:
    """Call nodes through `send(node, seconds)` until the strategy finishes or the deadline (trio time) passes.

    Calls that are still pending then are abandoned, and recorded as lost.
    """
    replies: Replies[T] = Replies()

    async def attempt(node: str) -> None:
        replies.record(node, await send(node, max(0.0, deadline - trio.current_time())))
        ended.set()

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = deadline
        while (now := trio.current_time()) < deadline and (step := strategy.step(replies, now)) is not None:
            ended = trio.Event()
            replies.pending.update(step.nodes)
            if len(step.nodes) == len(replies.pending) == 1 and step.wake_at == math.inf:
                await attempt(step.nodes[0])  # the common case needs no task
                continue
            for node in step.nodes:
                nursery.start_soon(attempt, node)
            with trio.move_on_at(step.wake_at):
                await ended.wait()
        if replies.pending:
            nursery.cancel_scope.cancel()
    for node in sorted(replies.pending):
        replies.record(node, Outcome(None))
    return replies


class InTurn:
    """Call one node at a time until one answers. `nodes` gives the current candidates, best first.

    A request that is not `idempotent` ends with the first call that may have been executed. With `retry`, all
    candidates are called again after a pause, and an idempotent request moves on from a silent node that is no longer
    a candidate. With no candidate the request ends.
    """

    def __init__(self, nodes: Callable[[], Sequence[str]], *, idempotent: bool = True, retry: bool = False) -> None:
        self._nodes = nodes
        self._idempotent = idempotent
        self._retry = retry
        self._tried: set[str] = set()

    def step(self, replies: Replies[Any], now: float) -> NextCalls | None:
        """See `Strategy`."""
        if replies.answers or (replies.maybe_executed and not self._idempotent):
            return None
        nodes = self._nodes()
        recheck_at = now + RECHECK_SECONDS if self._retry and self._idempotent else math.inf
        if not replies.pending.isdisjoint(nodes):
            return NextCalls(wake_at=recheck_at)
        node = next((name for name in nodes if name not in self._tried), None)
        if node is not None:
            self._tried.add(node)
            return NextCalls([node], recheck_at)
        self._tried.clear()
        return NextCalls(wake_at=now + RETRY_SECONDS) if self._retry and nodes else None


class Hedge(NamedTuple):
    """A time at which one more node is called, unless `skip()` is true then."""

    at: float
    skip: Callable[[], bool] = bool


class Hedged:
    """Call the nodes in order until one answers: the next one when a call fails, and one more at each hedge.

    Only for idempotent requests.
    """

    def __init__(self, nodes: Iterable[str], hedges: Iterable[Hedge]) -> None:
        self._untried = deque(nodes)
        self._hedges = deque(hedges)
        self._concurrency = 1

    def step(self, replies: Replies[Any], now: float) -> NextCalls | None:
        """See `Strategy`."""
        if replies.answers or not (self._untried or replies.pending):
            return None
        while self._hedges and self._hedges[0].at <= now:
            self._concurrency += not self._hedges.popleft().skip()
        count = min(len(self._untried), self._concurrency - len(replies.pending))
        nodes = [self._untried.popleft() for _ in range(count)]
        return NextCalls(nodes, self._hedges[0].at if self._hedges and self._untried else math.inf)


class Threshold(NamedTuple):
    """At least `count_min` of these nodes have to answer."""

    nodes: Collection[str]
    count_min: int

    def is_met(self, answered: Collection[str]) -> bool:
        """Whether enough of the nodes have answered."""
        return sum(node in answered for node in self.nodes) >= self.count_min


class Quorum:
    """Call all nodes of each threshold at once, until every threshold is met. `thresholds` may change meanwhile.

    With `retry`, a node that failed is called again after a pause. Without, the request ends as soon as a threshold
    is out of reach or, if it is `patient`, once every call has ended.
    """

    def __init__(
        self, thresholds: Callable[[], Iterable[Threshold]], *, retry: bool = False, patient: bool = False
    ) -> None:
        self._thresholds = thresholds
        self._retry = retry
        self._patient = patient
        self._retry_at = math.inf

    def is_met(self, replies: Replies[Any]) -> bool:
        """Whether the answers meet every threshold."""
        return all(each.is_met(replies.answers) for each in self._thresholds())

    def step(self, replies: Replies[Any], now: float) -> NextCalls | None:
        """See `Strategy`."""
        unmet = [each for each in self._thresholds() if not each.is_met(replies.answers)]
        if not unmet:
            return None
        idle = {node for each in unmet for node in each.nodes} - replies.answers.keys() - replies.pending
        failed = idle & replies.failures.keys()
        if not self._retry:
            hopeless = any(not each.is_met({*each.nodes} - failed) for each in unmet)
            if hopeless and not (self._patient and (replies.pending or idle - failed)):
                return None
        elif now >= self._retry_at:
            self._retry_at, failed = math.inf, set()
        elif failed:
            self._retry_at = min(self._retry_at, now + RETRY_SECONDS)
        return NextCalls(sorted(idle - failed), self._retry_at)


def everybody(nodes: Collection[str]) -> Quorum:
    """The strategy that calls all nodes at once and waits for every call to end."""
    return Quorum(lambda: [Threshold(nodes, len(nodes))], patient=True)


async def call_one(
    request: Request[bytes], nodes: Callable[[], Sequence[str]], *, writes: bool, seconds: float, lacking: str
) -> bytes:
    """Have one of `nodes()` execute a client's request, with retries; a write is executed at most once.

    Raises `Unavailable` (nothing was done; its text is `lacking` unless a node gave a reason), `ReadTimeout`, or
    `WriteTimeout` if the write may have been executed.
    """
    deadline = trio.current_time() + seconds
    replies = await call_peers(request, InTurn(nodes, idempotent=not writes, retry=True), deadline)
    if replies.first is not None:
        return replies.first
    if replies.maybe_executed and (writes or trio.current_time() >= deadline):
        raise no_answer(writes=writes)
    reason = next((each.refused for each in reversed(replies.failures.values()) if each.refused), lacking)
    raise not_done(reason)


def seconds_until(deadline: float) -> float:
    """The time that is left until a deadline in trio time; never 0, which would mean a default timeout."""
    return max(0.001, deadline - trio.current_time())


def not_done(reason: str) -> Unavailable:
    """The error for a request that had no effect."""
    return Unavailable.counted(f"{reason}; nothing was done: try again")


def no_answer(*, writes: bool) -> ReadTimeout | WriteTimeout:
    """The error for a request that a node received and did not answer."""
    if writes:
        return WriteTimeout.counted(
            "the node that serves the key was sent this write and gave no answer: whether it was done is unknown"
        )
    return ReadTimeout.counted("the node that serves the key didn't do so in time; nothing was done: try again")
