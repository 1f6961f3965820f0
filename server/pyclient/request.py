"""One request from its first attempt to its outcome: where to, when again, and what an error means. Sans-I/O.

`Requests.exchange` is a generator. It yields what is to be done (`Open`, `Talk`, `Pause`, ...), and is sent the
result, or thrown `Unconnected` or `Lost`. `pool.Pool` is the loop around it; tests drive it with their own clock.
"""

import math
import os
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from everwrite.client.addresses import Address
from everwrite.client.commands import WITH_ID, Arg, Command, Safety, possible_keys, word
from everwrite.client.news import Leader, News, read_news
from everwrite.client.replies import ErrorReply, Remedy, error_of
from everwrite.client.router import Router
from everwrite.client.session import SessionState
from everwrite.client.wire import Identity, Wire, packed
from everwrite.errors import (
    AuthenticationError,
    Behind,
    ConnectionLostError,
    DeadlineError,
    EverwriteError,
    Outcome,
    ProtocolError,
    ReadTimeout,
    Unavailable,
    UnreachableError,
)

__all__ = [
    "Answer",
    "Discard",
    "Effect",
    "Forget",
    "Lost",
    "Open",
    "Pause",
    "Release",
    "Requests",
    "Talk",
    "Unconnected",
]

# A pipeline is sent in pieces: a node stops reading from a client that lets too many replies wait.
PIECE_COMMANDS_MAX: Final = 512
# A server keeps for twice as long what it answered to an id.
IDS_SECONDS_MAX: Final = 300.0
# Levels at which nodes elsewhere, too, have to take part.
FAR: Final = ("GLOBAL_QUORUM", "ALL", "SERIAL")
# Tells where the nodes are.
NEWS: Final[tuple[Arg, ...]] = ("INFO", "nodes")
# A user without the right to INFO asks again this rarely: the node logs each denial.
NEWS_DENIED_SECONDS: Final = 3600.0
# While it uses another region, a client asks this often which keys are regional.
REGIONAL_SECONDS: Final = 5.0
# What nodes refuse that have too much to do, or have asked other regions for in vain, may be sent to others as often as
# this part of the requests, and a few times besides: more would be a load of its own (the retry budget of Finagle).
BUDGET_PART: Final = 0.2
BUDGET_MAX: Final = 10.0
# Another node can forward to a leader, so connecting to it gets little time: these seconds plus some round trips.
# Connecting and the greeting each get at most a part of the call's time.
LEADER_CONNECT_SECONDS: Final = 0.25
LEADER_CONNECT_ROUND_TRIPS: Final = 4
LEADER_CONNECT_PART: Final = 0.25


@dataclass(frozen=True, slots=True)
class Open:
    """Get a connection to `address`, an idle one (of this level and session, if there is a choice) or a new one.

    Result: (Wire, whether it was used before). Throw `Unconnected` when there is none by `until`.
    """

    address: Address
    level: str | None
    until: float
    token: bytes | None = None


@dataclass(frozen=True, slots=True)
class Talk:
    """Send `data`, and collect replies in `replies` until there are `count`; throw `Lost` when that fails."""

    data: bytes
    replies: list[Any]
    count: int
    until: float


@dataclass(frozen=True, slots=True)
class Release:
    """The open connection may serve others."""


@dataclass(frozen=True, slots=True)
class Discard:
    """Close the open connection, if there is one."""


@dataclass(frozen=True, slots=True)
class Forget:
    """Close idle connections to `address`: the node has ended since."""

    address: Address


@dataclass(frozen=True, slots=True)
class Pause:
    """Let `seconds` pass."""

    seconds: float


Effect = Open | Talk | Release | Discard | Forget | Pause


class Unconnected(Exception):
    """No connection came about; `str` says why."""


class Lost(Exception):
    """A connection broke, or was silent for too long, within `Talk`; `str` says how.

    `sent`: whether any of the data can have reached the node.
    """

    def __init__(self, reason: str, *, sent: bool) -> None:
        super().__init__(reason)
        self.sent = sent


class Answer:
    """The replies to a request, and the node they came from (None: nothing had to be asked)."""

    def __init__(
        self, commands: Sequence[Command[Any]], replies: list[Any], unknown: bool, address: Address | None
    ) -> None:
        self.address = address
        self._commands = commands
        self._replies = replies
        self._unknown = unknown

    def results(self) -> list[Any]:
        """A result or an exception for each command."""
        replies = iter(self._replies)
        return [self._result(each, next(replies) if each.args else None) for each in self._commands]

    def _result(self, command: Command[Any], reply: Any) -> Any:
        if isinstance(reply, ErrorReply):
            error, _ = error_of(str(reply))
            # What was refused now may have been applied by an attempt before.
            maybe = command.safety > Safety.READ and (self._unknown or error.outcome is Outcome.UNKNOWN)
            return _about(error, Outcome.UNKNOWN if maybe else Outcome.NOT_APPLIED, self.address)
        try:
            return command.read(reply)
        except (LookupError, TypeError, ValueError) as error:
            return error


class _Progress:
    """How far one request is."""

    def __init__(
        self, commands: list[Command[Any]], level: str | None, until: float, session: SessionState | None
    ) -> None:
        self.commands = commands
        self.session = session
        self.level = level
        self.until = until
        self.replies: list[Any] = []
        self.unknown = False  # an attempt that had no reply may have been applied
        self.tried: set[Address] = set()
        self.began = 0.0  # the last attempt
        self.doubted: dict[Address, float] = {}  # who has failed if another node does better, and when it was asked
        self.regions_late = False  # whether a node has waited in vain for other regions
        self.connected = False  # any of the attempts
        self.ids: list[bytes] = []  # of the commands that need one, b"" for the others; empty: none was sent yet
        self.leader: Leader | None = None  # of the last attempt, if that bypasses the usual node
        self.pinned = False  # whether the caller has named the node
        self.only: Address | None = None  # the node that knows whether the ids were applied
        self.region: str | None = None  # the only one that may be asked
        self.failures: dict[Address, str] = {}
        self.refusal: EverwriteError | None = None  # what a node that couldn't serve has said
        self.given_up = False  # nobody else could: that is the answer
        self.spare: list[Any] = []  # refusals that count if nobody does better, of the commands from len(replies) on

    @property
    def left(self) -> list[Command[Any]]:
        return self.commands[len(self.replies) :]

    @property
    def safety(self) -> Safety:
        return max((command.safety for command in self.left), default=Safety.READ)

    def words(self, start: int, stop: int) -> Iterator[tuple[Arg, ...]]:
        """Some of the commands as they are sent, with their ids."""
        for command, number in zip(self.commands[start:stop], self.ids[start:stop], strict=True):
            yield ("EW.ONCE", number, *command.args) if number else command.args

    def outcome(self) -> Outcome:
        writes = self.safety > Safety.READ
        return Outcome.UNKNOWN if self.unknown and writes else Outcome.NOT_APPLIED

    def story(self) -> str:
        return "; ".join(f"{address}: {reason}" for address, reason in self.failures.items()) or "no node was asked"


class Requests:
    """What the requests of one client share. Times are seconds of the clock that `now` reads."""

    def __init__(
        self,
        router: Router,
        identity: Identity,
        now: Callable[[], float],
        *,
        connect_seconds: float,
        request_ids: bool = True,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.router = router
        self._identity = identity
        self._now = now
        self._connect_seconds = connect_seconds
        self._request_ids = request_ids
        self._entropy = entropy
        self.retries = 0
        self._news_denied_until = -math.inf
        self._regional: tuple[bytes, ...] = ()  # prefixes
        self._regional_until = -math.inf
        self._budget = BUDGET_MAX
        self._written: set[Address] = set()  # the leaders that have taken writes, which WAIT must cover

    def exchange(
        self,
        commands: Sequence[Command[Any]],
        level: str | None,
        until: float,
        only: Address | None = None,
        session: SessionState | None = None,
    ) -> Generator[Effect, Any, Answer]:
        """Ask, by `until` at the latest, within a session if there is one; `only` names the node if no other will do.

        Raises the errors of the request as a whole, with their `outcome`.
        """
        asked = [command for command in commands if command.args]
        for command in asked:
            self._identity.check_database(command.args)
        acknowledged: dict[int, int] = {}
        for place, command in enumerate(asked) if self._written and only is None else ():
            if _is_wait(command):
                acknowledged[place], asked[place] = yield from self._wait_at_leaders(command, level, until, session)
        progress = _Progress(asked, level, until, session)
        progress.pinned = only is not None
        self._budget = min(BUDGET_MAX, self._budget + BUDGET_PART)
        address: Address | None = None
        while progress.left:
            try:
                address = yield from self._next_address(progress, progress.only or only)
            except EverwriteError:
                if not progress.spare:
                    raise
                progress.replies += progress.spare[-len(progress.left) :]
                break
            try:
                yield from self._attempt(progress, address)
            except (Unconnected, Lost) as failure:
                yield from self._failed(progress, address, failure)
        for place, regions in acknowledged.items():
            if isinstance(progress.replies[place], int):
                progress.replies[place] = min(progress.replies[place], regions)
        return Answer(commands, progress.replies, progress.unknown, address)

    def _wait_at_leaders(
        self, wait: Command[Any], level: str | None, until: float, session: SessionState | None
    ) -> Generator[Effect, Any, tuple[int, Command[Any]]]:
        """WAIT covers the writes of one connection, so run it at each leader that has taken writes.

        Returns the fewest regions that one of them reports, and the command with the time that is left.
        """
        name, regions, limit = wait.args
        limit_ms, began, fewest = int(word(limit)), self._now(), sys.maxsize
        for address in list(self._written):
            progress = _Progress([wait], level, until, session)
            progress.pinned = True
            try:
                yield from self._attempt(progress, address)
            except Unconnected, Lost:
                yield Discard()
                self._written.discard(address)
            reply = progress.replies[0] if progress.replies else None
            fewest = min(fewest, reply if isinstance(reply, int) else 0)
            if limit_ms:
                wait = replace(wait, args=(name, regions, max(1, limit_ms - int((self._now() - began) * 1000))))
        return fewest, wait

    def _next_address(self, progress: _Progress, only: Address | None) -> Generator[Effect, Any, Address]:
        progress.leader = None
        while True:
            now = self._now()
            if now >= progress.until:
                raise self._over(progress) if progress.connected or not progress.tried else self._unreachable(progress)
            if only is not None:
                wait = self.router.retry_in(only, now) if only in progress.tried else 0.0
                address: Address | None = only if wait <= 0 else None
            elif (
                not progress.tried
                and progress.region is None
                and (leader := self.router.leader(now, progress.left, progress.level))
            ):
                progress.leader = leader
                return leader.address
            else:
                address = self.router.choose(now, tried=progress.tried, region=progress.region)
                wait = self.router.wait(now, progress.region) if address is None else 0.0
            if address is not None:
                return address
            if now + wait >= progress.until:
                # Nobody can be asked in time: tell so now.
                raise self._unreachable(progress)
            yield Pause(wait)

    def _attempt(self, progress: _Progress, address: Address) -> Generator[Effect, Any]:
        now = progress.began = self._now()
        until = progress.until
        if self._safety(progress) < Safety.SINGLE and not self.router.alone(address):
            # A node that hangs must leave time to ask another.
            until = now + (progress.until - now) / 2
        token = progress.session.token if progress.session is not None else None
        wire, reused = yield Open(address, progress.level, min(until, now + self._connect_limit(progress)), token)
        progress.connected = True
        if progress.leader is not None:
            yield from self._identify(wire, progress, progress.leader, until)
        try:
            yield from self._prepare(wire, progress, until)
            if self.router.region_of(address) != self.router.home and (
                yield from self._is_regional(wire, progress, until)
            ):
                progress.region = self.router.home
                yield Release()
                return
        except EverwriteError as error:
            yield Discard()
            error.outcome, error.address = progress.outcome(), str(address)
            raise
        except Lost as lost:
            lost.sent = False  # of what was asked
            raise
        try:
            yield from self._converse(wire, progress, until)
        except Lost as lost:
            if reused and not progress.replies and self._now() < until:
                # It may have ended while it was idle, which says nothing of the node as it is now.
                yield Forget(address)
                self._note_loss(progress, address, lost)
                return
            raise
        except ProtocolError as error:
            raise Lost(str(error), sent=True) from error
        if progress.leader is not None and any(command.safety > Safety.READ for command in progress.commands):
            self._written.add(address)
        remedy = self._refused(progress, address)
        if remedy is Remedy.NONE and not progress.given_up:
            for doubted, began in progress.doubted.items():
                self.router.failed(doubted, self._now(), began)
            self.router.succeeded(address, self._now(), only=progress.pinned or progress.only is not None)
        # A reply that nobody asked for must not become the answer to the next request.
        yield Release() if wire.settled else Discard()

    def _is_regional(self, wire: Wire, progress: _Progress, until: float) -> Generator[Effect, Any, bool]:
        """Whether a request that is free to go home may name a regional key, of which each region has its own."""
        keys = [key for command in progress.left for key in possible_keys(command.args)]
        if not keys or progress.pinned or progress.region is not None:
            return False
        if self._now() >= self._regional_until:
            replies: list[Any] = []
            yield Talk(packed(("EW.REGIONAL",)), replies, 1, until)
            self._regional = tuple(replies[0]) if isinstance(replies[0], list) else ()  # release 0.6 cannot tell
            self._regional_until = self._now() + REGIONAL_SECONDS
        return any(word(key).startswith(self._regional) for key in keys)

    def _connect_limit(self, progress: _Progress) -> float:
        """Seconds for one attempt to connect."""
        if progress.leader is None:
            return self._connect_seconds
        usual = LEADER_CONNECT_SECONDS + LEADER_CONNECT_ROUND_TRIPS * self.router.round_trip(progress.leader.address)
        return min(self._connect_seconds, usual, LEADER_CONNECT_PART * (progress.until - progress.began))

    def _identify(self, wire: Wire, progress: _Progress, leader: Leader, until: float) -> Generator[Effect, Any]:
        """Raise `Lost` unless the connection reaches `leader`, with the same default levels if the request uses them.

        Behind NAT or a tunnel, the address that a leader reports may belong to an unrelated server.
        """
        known = self.router.leaders.map
        levels = known.levels if known is not None and progress.level is None else None
        if wire.reaches(leader, levels):
            return
        now = self._now()
        limit = min(until, now + self._connect_seconds, now + LEADER_CONNECT_PART * (progress.until - now))
        replies: list[Any] = []
        try:
            yield from self._greet(wire, until, limit)
            yield Talk(packed(NEWS), replies, 1, limit)
        except (EverwriteError, Lost) as error:
            raise Lost(str(error), sent=False) from error
        _note_news(wire, replies[0])
        if not wire.reaches(leader, levels):
            raise Lost("it is not the expected leader, or has other default levels", sent=False)
        self.router.leaders.reached(wire.address)

    def _greet(self, wire: Wire, until: float, limit: float) -> Generator[Effect, Any]:
        """Introduce the client by `limit`, for a request that ends at `until`."""
        if wire.greeted:
            return
        replies: list[Any] = []
        asked = self._now()
        words = [self._identity.hello(), *wire.patience_words(until - asked), *self._identity.select_words()]
        try:
            yield Talk(b"".join(map(packed, words)), replies, len(words), limit)
        except Lost:
            if replies and isinstance(replies[0], ErrorReply):
                if isinstance(error := error_of(str(replies[0]))[0], AuthenticationError):
                    raise error from None
                raise Lost(f"it said {replies[0]}", sent=False) from None  # and has closed the connection
            raise
        wire.accept(replies[0])
        wire.accept_patience(replies[1], until - asked)
        wire.accept_database(replies[2:])
        self.router.measured(wire.address, self._now() - asked)

    def _prepare(self, wire: Wire, progress: _Progress, until: float) -> Generator[Effect, Any]:
        """Introduce the client, and bring the connection to the level asked for."""
        yield from self._greet(wire, until, until)
        replies: list[Any] = []
        # On its own, so that a server that doesn't know the level does nothing at another one.
        if words := wire.level_words(progress.level):
            yield Talk(b"".join(map(packed, words)), replies, len(words), until)
            wire.accept_level(replies, progress.level)
            replies.clear()
        token = progress.session.token if progress.session is not None else None
        if words := wire.token_words(token):
            yield Talk(b"".join(map(packed, words)), replies, len(words), until)
            wire.accept_token(replies, token)

    def _converse(self, wire: Wire, progress: _Progress, until: float) -> Generator[Effect, Any]:
        if not progress.unknown:
            # Whatever was sent before was not applied.
            progress.ids = [
                wire.next_id(self._entropy) if command.safety in WITH_ID and self._with_ids(progress) else b""
                for command in progress.commands
            ]
        while progress.left:
            start = len(progress.replies)
            stop = min(start + PIECE_COMMANDS_MAX, len(progress.commands))
            words = list(progress.words(start, stop))
            seconds = until - self._now()
            told = wire.patience_words(seconds)
            bound = wire.deadline_words(seconds, progress.level)
            asked: list[tuple[Arg, ...]] = [("EW.TOKEN",)] if progress.session is not None else []
            # Ahead of the others, of which a deadline is for the next one.
            news = [NEWS] if self._now() >= self._news_denied_until and self.router.wants_news(self._now()) else []
            replies: list[Any] = []
            try:
                sent = told + news + bound + words + asked
                yield Talk(b"".join(map(packed, sent)), replies, len(sent), until)
            except Lost as lost:
                if wire.closing and not replies:
                    raise Lost("the node is stopping", sent=False) from lost
                raise
            finally:
                if told and replies:
                    wire.accept_patience(replies.pop(0), seconds)
                if news and replies:
                    if isinstance(replies[0], ErrorReply) and str(replies[0]).startswith("NOPERM "):
                        self._news_denied_until = self._now() + NEWS_DENIED_SECONDS
                    self.router.learn(wire.address, _note_news(wire, replies.pop(0)), self._now())
                wire.accept_deadline(replies[: len(bound)])
                answered = replies[len(bound) :]
                if progress.session is not None:
                    answered = self._learn(wire, progress.session, answered, len(words))
                progress.replies += answered

    def _learn(self, wire: Wire, session: SessionState, answered: list[Any], count: int) -> list[Any]:
        """Take the token that follows so many replies; without it nothing counts as answered.

        A reply whose token was lost would show what the session's next request needn't see.
        """
        if len(answered) <= count:
            return []
        told = answered[count]
        if isinstance(told, ErrorReply):
            raise error_of(str(told))[0]
        session.learn(wire.token or b"", told)
        wire.token = told
        return answered[:count]

    def _safety(self, progress: _Progress) -> Safety:
        """What counts for sending again: without an id, what would need one may not be."""
        return Safety.SINGLE if progress.safety in WITH_ID and not self._with_ids(progress) else progress.safety

    def _confine(self, progress: _Progress, address: Address) -> None:
        """Let only the nodes that know its ids get a write again that `address` may have applied."""
        progress.unknown, progress.region = True, self.router.region_of(address)
        progress.until = min(progress.until, self._now() + IDS_SECONDS_MAX)
        if progress.safety is Safety.ONCE or progress.level == "ONE":
            progress.only = address

    def _with_ids(self, progress: _Progress) -> bool:
        """Whether commands are told apart by ids; what is SERIAL is carried out in whatever region, which has none."""
        return self._request_ids and progress.level != "SERIAL"

    def _refused(self, progress: _Progress, address: Address) -> Remedy:
        """Look at the reply to a single command: one that another node can serve is forgotten, to be asked there."""
        if len(progress.commands) > 1:
            return self._refused_end(progress, address)
        if not isinstance(progress.replies[0], ErrorReply):
            return Remedy.NONE
        error, remedy = error_of(str(progress.replies[0]))
        command = progress.commands[0]
        maybe = error.outcome is Outcome.UNKNOWN and command.safety > Safety.READ
        if remedy is Remedy.NONE or (maybe and (command.safety > Safety.REPEATABLE or not progress.ids[0])):
            return Remedy.NONE
        if remedy is Remedy.SPARINGLY and not self._spends():
            self.router.failed(address, self._now(), progress.began)
            progress.given_up = True
            return Remedy.NONE
        if maybe:
            self._confine(progress, address)
        progress.tried.add(address)
        progress.failures[address] = str(error)
        progress.refusal = error
        if progress.level in FAR and isinstance(error, Unavailable | ReadTimeout):
            remedy = Remedy.ONCE_MORE if isinstance(error, ReadTimeout) else Remedy.THIS_TIME
        free = progress.only is None and not progress.pinned
        if free and remedy in (Remedy.THIS_TIME, Remedy.DOUBTFUL, Remedy.ONCE_MORE):
            if remedy is Remedy.DOUBTFUL:
                progress.doubted[address] = progress.began
            else:
                self.router.succeeded(address, self._now(), only=True)
            over = not self.router.has_others(self._now(), progress.tried, progress.region)
            if remedy is Remedy.ONCE_MORE:
                over = over or progress.regions_late or not self._spends()
                progress.regions_late = True
        else:
            self.router.failed(address, self._now(), progress.began)
            over = self.router.wait(self._now(), progress.region) > 0
        if progress.only is None and over:
            # Nobody else can be asked at once, and whoever asks wants to know.
            progress.given_up = True
            return Remedy.NONE
        progress.replies.clear()
        self.retries += 1
        return remedy

    def _refused_end(self, progress: _Progress, address: Address) -> Remedy:
        """Forget the refusals at the end of a pipeline if another node can be asked: nothing was done after them."""
        kept = len(progress.replies)
        while kept and _says_overloaded(progress.replies[kept - 1]):
            kept -= 1
        if kept == len(progress.replies):
            return Remedy.NONE
        progress.tried.add(address)
        self.router.failed(address, self._now(), progress.began)
        free = progress.only is None and not progress.pinned and self._now() < progress.until
        if not free or not self.router.has_others(self._now(), progress.tried, progress.region) or not self._spends():
            progress.given_up = True
            return Remedy.NONE
        progress.failures[address] = str(progress.replies[kept])
        progress.spare = progress.replies[kept:]
        del progress.replies[kept:]
        self.retries += 1
        return Remedy.SPARINGLY

    def _spends(self) -> bool:
        """Whether one more request may go to another node that may be as busy, or wait for the same regions."""
        if self._budget < 1:
            return False
        self._budget -= 1
        return True

    def _failed(self, progress: _Progress, address: Address, failure: Unconnected | Lost) -> Generator[Effect, Any]:
        yield Discard()
        self._written.discard(address)
        progress.tried.add(address)
        self.router.failed(address, self._now(), progress.began)
        self._note_loss(progress, address, failure)

    def _note_loss(self, progress: _Progress, address: Address, failure: Unconnected | Lost) -> None:
        reason = str(failure)
        if isinstance(failure, Unconnected) and (earlier := progress.failures.get(address)):
            # A retry that runs out of time must not hide the cause, such as an untrusted certificate.
            reason = earlier if reason in earlier else f"{earlier}, then {reason}"
        progress.failures[address] = reason
        if isinstance(failure, Lost) and failure.sent and progress.safety > Safety.READ:
            self._confine(progress, address)
            if self._safety(progress) is Safety.SINGLE:
                raise self._lost(progress, address)
        self.retries += 1

    def _lost(self, progress: _Progress, address: Address) -> EverwriteError:
        if self._now() >= progress.until:
            return self._over(progress)
        return _about(
            ConnectionLostError(
                f"{address}: {progress.failures[address]}, after the request was sent: it may have been applied, and "
                "sending it again could apply it twice; check the outcome before retrying"
            ),
            Outcome.UNKNOWN,
            address,
        )

    def _over(self, progress: _Progress) -> EverwriteError:
        outcome = progress.outcome()
        if isinstance(progress.refusal, Behind) and outcome is Outcome.NOT_APPLIED:
            # What a session has seen and nobody has says more than that time was over.
            return _about(progress.refusal, outcome, next(reversed(progress.failures), None))
        text = f"no reply within the timeout, and the request is {outcome.value}: {progress.story()}"
        if outcome is Outcome.UNKNOWN:
            text = f"no reply within the timeout; the request may have been applied: {progress.story()}"
        return _about(DeadlineError(text), outcome, next(reversed(progress.failures), None))

    def _unreachable(self, progress: _Progress) -> EverwriteError:
        outcome = progress.outcome()
        address = next(reversed(progress.failures), None)
        if progress.refusal is not None:
            return _about(progress.refusal, outcome, address)
        if outcome is Outcome.UNKNOWN:
            text = f"the outcome of the request is unknown: {progress.story()}"
            return _about(ConnectionLostError(text), outcome, address)
        suspects = ", ".join(map(str, self.router.suspects()))
        text = f"no node answers (tried lately: {suspects}): {progress.story()}; is a server running there?"
        return _about(UnreachableError(text), outcome, address)


def _note_news(wire: Wire, reply: Any) -> News | None:
    """Read a reply to `NEWS`, and remember which node is at the other end."""
    news = read_news(reply)
    if news is not None:
        wire.reported = news.leaders
    return news


def _is_wait(command: Command[Any]) -> bool:
    """Whether it is a well-formed WAIT. The server reports what is wrong with any other."""
    args = command.args
    return len(args) == 3 and word(args[0]).upper() == b"WAIT" and word(args[2]).isdigit() and len(word(args[2])) < 20


def _says_overloaded(reply: Any) -> bool:
    return isinstance(reply, ErrorReply) and str(reply).startswith("OVERLOADED ")


def _about(error: EverwriteError, outcome: Outcome, address: Address | None) -> EverwriteError:
    error.outcome = outcome
    error.address = None if address is None else str(address)
    return error
