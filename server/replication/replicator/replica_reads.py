"""Which replicas of the region a question goes to, and when it is over. Pure: no I/O, no clock.

The first phase of a read or write at a quorum (Attiya, Bar-Noy and Dolev, *Sharing memory robustly in
message-passing systems*, J. ACM 42, 1995): enough replicas say what they know more. A question goes to those that
have answered fastest; when one of them is lost, another takes its place. One more is asked when answers take longer
than 95 of 100 do (Dean and Barroso, *The tail at scale*, CACM 56, 2013), so that a replica that gets slow costs
no more than that.

Only so many questions to the same replicas are under way at a time. What they are asked beyond that waits until one is
over, within its deadline, and goes to them together, as one question.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from everwrite.server.common.util.deadlines import Deadlines
from everwrite.server.replication.protocol.settings import ReplicationSettings

__all__ = ["AnswerTimes", "ReadActions", "RegionAsks"]

# Of the moving average, the part that the newest answer makes up.
WEIGHT: Final = 0.2
# What a question that a replica wasn't asked leaves of its average: one that was slow once is tried again.
FORGIVENESS: Final = 0.995
ANSWERS_REMEMBERED: Final = 200
# What answers are taken to need before there were any.
SECONDS_AT_FIRST: Final = 0.05
# Above it a question that waits for a place goes as it is, and the next ones make another.
QUESTION_BYTES_MAX: Final = 1 << 18


class AnswerTimes:
    """How long the last answers took."""

    def __init__(self) -> None:
        self._recent: Final[deque[float]] = deque()
        self._sorted: Final[list[float]] = []

    def __len__(self) -> int:
        return len(self._recent)

    def note(self, seconds: float) -> None:
        """An answer has taken so long."""
        self._recent.append(seconds)
        insort(self._sorted, seconds)
        if len(self._recent) > ANSWERS_REMEMBERED:
            del self._sorted[bisect_left(self._sorted, self._recent.popleft())]

    def percentile_95(self) -> float:
        """95 of 100 answers took at most so long."""
        if not self._sorted:
            return SECONDS_AT_FIRST
        return self._sorted[len(self._sorted) * 95 // 100]


class ReadActions(NamedTuple):
    """What follows from an event: questions to send, as (number, replica), and those that are over, as (token,
    answers received)."""

    sends: list[tuple[int, int]]
    over: list[tuple[int, int]]


@dataclass(slots=True, eq=False)
class _Whom:
    """Whom questions go to: how many replicas have to answer, and who may be asked; None: every replica."""

    wanted: int
    among: frozenset[int] | None
    under_way: int = 0
    queue: deque[_Ask] = field(default_factory=deque)


@dataclass(slots=True, eq=False)
class _Ask:
    """A question as replicas get it. `number` is the first one of its tokens."""

    number: int
    whom: _Whom
    questions: dict[int, bytes] = field(default_factory=dict)  # what was asked, by the tokens that aren't over
    size: int = 0
    received: int = 0
    # Who was asked, and when; those who have answered or are lost stay in `asked` only.
    asked: set[int] = field(default_factory=set)
    waiting: dict[int, float] = field(default_factory=dict)


class RegionAsks:
    """The questions under way. A replica is a small number, the caller's name for it.

    Whoever asks gets a token; replicas know a question by its number, which may stand for several tokens.

    Invariants: each token is over once, or cancelled. A replica is asked a question at most once. Of no
    question under way fewer replicas are waited for than it still wants: where there are no more, it is over. After
    `fill` no question waits while there is a place for it.
    """

    def __init__(self, settings: ReplicationSettings) -> None:
        self.asked = 0
        self.failed = 0
        self.answers = 0
        self.speculative = 0
        self._settings = settings
        self._tokens: Final[dict[int, _Ask]] = {}
        self._asks: Final[dict[int, _Ask]] = {}  # by number: those under way
        self._whoms: Final[dict[tuple[int, frozenset[int] | None], _Whom]] = {}  # of all that aren't over
        self._fillable: Final[set[_Whom]] = set()  # who may have a place for what waits
        self._deadlines = Deadlines(self._tokens)
        self._speculations = Deadlines(self._asks)
        self._average: Final[dict[int, float]] = {}
        self._times = AnswerTimes()
        self._next_token = 1

    def __len__(self) -> int:
        return len(self._tokens)

    def question(self, number: int) -> bytes:
        """What replicas are asked. Raises KeyError when it is over."""
        return b"".join(self._asks[number].questions.values())

    def begin(
        self,
        now: float,
        question: bytes,
        wanted: int,
        deadline: float,
        available: Collection[int],
        among: Collection[int] | None = None,
    ) -> tuple[int, ReadActions]:
        """Ask `wanted` of the `available` replicas, of those `among` them alone if that is given; its token.

        Over at once when there are too few.
        """
        token = self._next_token
        self._next_token += 1
        self.asked += 1
        whom = self._whom(wanted, None if among is None else frozenset(among))
        at_once = whom.under_way < self._settings.asks_max
        ask = _Ask(token, whom) if at_once else self._queued(token, whom)
        ask.questions[token] = question
        ask.size += len(question)
        self._tokens[token] = ask
        self._deadlines.add(deadline, token)
        return token, self._start(now, ask, available) if at_once else ReadActions([], [])

    @property
    def fillable(self) -> bool:
        """Whether `fill` may have something to do."""
        return bool(self._fillable)

    def fill(self, now: float, available: Collection[int]) -> ReadActions:
        """Ask what has waited for a place that is free by now."""
        sends: list[tuple[int, int]] = []
        over: list[tuple[int, int]] = []
        while self._fillable:
            whom = self._fillable.pop()
            while whom.queue and whom.under_way < self._settings.asks_max:
                step = self._start(now, whom.queue.popleft(), available)
                sends += step.sends
                over += step.over
        return ReadActions(sends, over)

    def cancel(self, token: int) -> None:
        """Forget a question; nothing happens when it is over already."""
        ask = self._tokens.pop(token, None)
        if ask is not None:
            del ask.questions[token]
            if not ask.questions:
                self._forget(ask)

    def answered(self, now: float, number: int, replica: int) -> ReadActions:
        """A replica has answered as a whole. Answers to what is over are ignored."""
        ask = self._asks.get(number)
        asked_at = ask.waiting.pop(replica, None) if ask is not None else None
        if ask is None or asked_at is None:
            return ReadActions([], [])
        self._note_time(replica, now - asked_at)
        self._times.note(now - asked_at)
        self.answers += 1
        ask.received += 1
        return ReadActions([], self._end(now, ask) if ask.received >= ask.whom.wanted else [])

    def waits_for(self, number: int, replica: int) -> bool:
        """Whether this replica's answer still counts."""
        ask = self._asks.get(number)
        return ask is not None and replica in ask.waiting

    def lost(self, now: float, replica: int, available: Collection[int]) -> ReadActions:
        """A replica answers nothing any more of what it was asked so far."""
        sends: list[tuple[int, int]] = []
        over: list[tuple[int, int]] = []
        for ask in list(self._asks.values()):
            if ask.waiting.pop(replica, None) is not None:
                step = self._pursue(now, ask, available)
                sends += step.sends
                over += step.over
        return ReadActions(sends, over)

    def suspected(self, now: float, replica: int, available: Collection[int]) -> ReadActions:
        """A replica may have died: one more is asked, if there is one, of what that one has yet to answer."""
        sends: list[tuple[int, int]] = []
        for ask in self._asks.values():
            if replica in ask.waiting:
                sends += [self._send(now, ask, other) for other in self._fastest(ask, available)[:1]]
        return ReadActions(sends, [])

    def refused(self, now: float, number: int, replica: int, available: Collection[int]) -> ReadActions:
        """What a replica has answered was of no use."""
        ask = self._asks.get(number)
        if ask is None or ask.waiting.pop(replica, None) is None:
            return ReadActions([], [])
        return self._pursue(now, ask, available)

    def tick(self, now: float, available: Collection[int]) -> ReadActions:
        """End those whose deadline has come; ask one more replica where answers take long."""
        sends: list[tuple[int, int]] = []
        over: list[tuple[int, int]] = []
        for token in self._deadlines.take(now):
            ask = self._tokens[token]
            if len(ask.questions) == 1:
                over += self._end(now, ask)
            else:
                over.append(self._end_token(ask, token))
        for number in self._speculations.take(now):
            ask = self._asks[number]
            for replica in self._fastest(ask, available)[:1]:
                self.speculative += 1
                sends.append(self._send(now, ask, replica))
        return ReadActions(sends, over)

    def next_time(self) -> float | None:
        """When `tick` has something to do; None: not before something happens."""
        times = self._deadlines.next_time(), self._speculations.next_time()
        return min((at for at in times if at is not None), default=None)

    # -- within -----------------------------------------------------------------------------------

    def _whom(self, wanted: int, among: frozenset[int] | None) -> _Whom:
        return self._whoms.setdefault((wanted, among), _Whom(wanted, among))

    def _queued(self, token: int, whom: _Whom) -> _Ask:
        """The question that waits for a place and takes one more; a new one when there is none."""
        if not whom.queue or whom.queue[-1].size >= QUESTION_BYTES_MAX:
            whom.queue.append(_Ask(token, whom))
        return whom.queue[-1]

    def _start(self, now: float, ask: _Ask, available: Collection[int]) -> ReadActions:
        self._asks[ask.number] = ask
        ask.whom.under_way += 1
        speculate_at = now + max(self._settings.speculation_min, self._times.percentile_95())
        self._speculations.add(speculate_at, ask.number)
        return self._pursue(now, ask, available)

    def _pursue(self, now: float, ask: _Ask, available: Iterable[int]) -> ReadActions:
        """Ask as many replicas as are still needed, or give up."""
        lacking = ask.whom.wanted - ask.received - len(ask.waiting)
        others = self._fastest(ask, available)
        if ask.received >= ask.whom.wanted or lacking > len(others):
            return ReadActions([], self._end(now, ask))
        chosen, left = others[: max(0, lacking)], others[max(0, lacking) :]
        for replica in left:
            if replica in self._average:
                self._average[replica] *= FORGIVENESS
        return ReadActions([self._send(now, ask, replica) for replica in chosen], [])

    def _fastest(self, ask: _Ask, available: Iterable[int]) -> list[int]:
        """Who wasn't asked yet, by how fast they have answered of late."""
        able = set(available) - ask.asked
        if ask.whom.among is not None:
            able &= ask.whom.among
        return sorted(able, key=lambda replica: (self._average.get(replica, 0.0), replica))

    def _send(self, now: float, ask: _Ask, replica: int) -> tuple[int, int]:
        ask.asked.add(replica)
        ask.waiting[replica] = now
        return ask.number, replica

    def _end(self, now: float, ask: _Ask) -> list[tuple[int, int]]:
        self._forget(ask)
        # Who was overtaken takes at least so long.
        for replica, asked_at in ask.waiting.items():
            if now - asked_at > self._average.get(replica, 0.0):
                self._note_time(replica, now - asked_at)
        return [self._end_token(ask, token) for token in list(ask.questions)]

    def _end_token(self, ask: _Ask, token: int) -> tuple[int, int]:
        del self._tokens[token], ask.questions[token]
        self.failed += ask.received < ask.whom.wanted
        return token, ask.received

    def _forget(self, ask: _Ask) -> None:
        """It is neither under way any more nor waits."""
        whom = ask.whom
        if self._asks.pop(ask.number, None) is None:
            whom.queue.remove(ask)
        else:
            whom.under_way -= 1
        if whom.queue:
            self._fillable.add(whom)
        elif not whom.under_way:
            self._whoms.pop((whom.wanted, whom.among), None)

    def _note_time(self, replica: int, seconds: float) -> None:
        average = self._average.get(replica)
        self._average[replica] = seconds if average is None else average + WEIGHT * (seconds - average)
