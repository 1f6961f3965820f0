"""The rounds of SERIAL: a key is reserved with a majority, and what was written then is accepted by one.

Single-key Paxos, as CASPaxos has it (Rystsov 2018), over the reservations of `reservations.py`. The acceptors are the
key's replicas in all regions; a majority is one of the regions, each with a majority of the replicas there.
"""

import enum
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio

from everwrite.errors import ClockDriftError, EverwriteError, Unavailable, WriteTimeout
from everwrite.replica.repair.read_repair import question_about
from everwrite.replica.store import take_timestamp
from everwrite.server.commands.handlers.internal.windowed import newest_write
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.protocol.wire.request_kinds import ACCEPTOR, SERIAL
from everwrite.server.requests.quorum.reservations import Reservations, Window, Written
from everwrite.server.requests.rpc.region_calls import CheckReplica, KeyStates, Reach, RegionCalls, majorities
from everwrite.server.requests.rpc.rpc import Outcome, Quorum, Request, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.quorum.local_quorum import LocalReplicas

__all__ = ["Reserved", "Rounds"]

ABANDON_SECONDS: Final = 1.0


class _Step(enum.IntEnum):
    READ = 0
    RESERVE = 1
    ACCEPT = 2
    ABANDON = 3


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To a region, and there to each replica: take a step with a key, and tell what you have beyond `question`.

    `states` and `written` (its newest write) are what to accept. `passed_on`: from another node of the region that is
    asked. `unused`: a reservation that was given back, which may not have been heard of yet.
    """

    key: bytes
    step: _Step
    window: Window
    question: bytes = b""
    states: list[bytes] = []
    written: tuple[int, int] = (0, 0)
    passed_on: bool = False
    unused: Window | None = None
    transactions: dict[int, int] = {}  # of the states; see replicator/state_gate.py


class _Told(msgspec.Struct, array_like=True, frozen=True):
    """What became of it: whether a majority of the replicas has done it, and whether any of these has the key open.

    `questions` say what these replicas have of the key.
    """

    done: bool
    is_open: bool
    states: list[bytes]
    questions: list[bytes]
    transactions: dict[int, int] = {}


_TOLD: Final = msgspec.msgpack.Decoder(_Told)


class Reserved(NamedTuple):
    """A reservation, whether a majority has granted it, and what each region told that did."""

    window: Window
    granted: bool
    told: Mapping[str, _Told]


class Rounds:
    """Runs the reserve and accept rounds, as proposer and as replica. The arguments are those of `Serial`."""

    def __init__(
        self,
        store: Database,
        local: LocalReplicas,
        reach: Reach,
        *,
        joined: Callable[[], object],
        drift_ms: int,
        window_ms: int,
        check_replica: CheckReplica,
    ) -> None:
        self._store = store
        self._local = local
        self._own_region, _, self._call, *_, self._reach_transactions, _ = reach
        self._voters = reach.voters
        self._check_replica = check_replica
        self._states = KeyStates(store, joined)
        self._drift_ms = drift_ms
        self._window_ms = window_ms
        self._reservations = Reservations(self._newest_end(), local.partition_of)
        # Of each key the reservation that was given back last, until everybody has heard of it.
        self._unused: dict[bytes, Window] = {}
        self._calls = RegionCalls(
            SERIAL,
            _Asked,
            _Told,
            reach,
            serves=local.serves,
            carry_out=self._carry_out,
            learn=self._learn,
        )
        self.serve = self._calls.serve

    def ring_changed(self, partitions: Collection[int] | None) -> None:
        """Other nodes may have granted what this one answers for now, in these partitions (None: in all)."""
        self._reservations.forget(self._newest_end(), partitions)

    def _newest_end(self) -> int:
        """Above the end of every window that any node can have granted by now."""
        return take_timestamp(self._store) + ((self._window_ms + 2 * self._drift_ms) << 16)

    def required(self, key: bytes) -> int:
        """How many of the regions of a key are a majority."""
        return quorum_of(len(self._voters(key)) + 1)

    # -- who wants to read or write ---------------------------------------------------------------

    async def is_plain(self, key: bytes, deadline: float) -> bool:
        """Whether a majority holds what this store has of a key when this returns, and nothing else can turn up."""
        question, unused = self._store.question([key]), self._unused.get(key)
        told = await self._ask(_Asked(key, _Step.READ, Window(0, 0, 0), question, unused=unused), deadline)
        return self.is_settled(key, told)

    async def reserve(self, key: bytes, deadline: float) -> Reserved:
        """Reserve a key, and join what a majority has of it. What isn't written then has to be abandoned."""
        start = take_timestamp(self._store)
        window = Window(start, start + (self._window_ms << 16), self._store.origin)
        asked = _Asked(key, _Step.RESERVE, window, self._store.question([key]), unused=self._unused.get(key))
        told = await self._ask(asked, min(deadline, trio.current_time() + self._window_ms / 1000))
        return Reserved(window, len(told) >= self.required(key), told)

    async def abandon(self, key: bytes, window: Window) -> None:
        """Give a reservation back: nothing is written."""
        self._unused[key] = window
        await self._ask(_Asked(key, _Step.ABANDON, window), trio.current_time() + ABANDON_SECONDS, everybody=True)
        if self._unused.get(key) == window:
            del self._unused[key]

    async def accept(self, key: bytes, window: Window, deadline: float) -> None:
        """Have a majority hold what this store has just written of a key. Raises `WriteTimeout`."""
        self._states.joined()
        states, written = self._states.beyond(question_about(key, {})), newest_write(self._store, key)
        transactions = self._store.transaction_positions(states)
        asked = _Asked(key, _Step.ACCEPT, window, states=states, written=written, transactions=transactions)
        told = await self._ask(asked, deadline)
        if len(told) < (required := self.required(key)):
            missing = ", ".join(sorted({self._own_region, *self._voters(key)} - told.keys()))
            raise WriteTimeout.counted(
                f"written in this region, but not accepted by {missing} in time, or others have written since: whether "
                "it counts is unknown: read the key at SERIAL",
                len(told),
                required,
            )
        if self._own_region not in told and self._local.has_leader(key):
            # Other regions were faster. The write counts without this one, but its client reads here next.
            with suppress(EverwriteError):
                await self._carry_out(asked, (trio.current_time() + deadline) / 2)

    async def _ask(self, asked: _Asked, deadline: float, *, everybody: bool = False) -> dict[str, _Told]:
        """Have the regions do something; what those told who did, a majority of them if there is one."""
        names = [self._own_region, *self._voters(asked.key)]
        needed = len(names) if everybody else self.required(asked.key)
        return await self._calls.ask(dict.fromkeys(names, asked), needed, deadline, lambda told: told.done, own=False)

    def is_settled(self, key: bytes, told: Mapping[str, _Told]) -> bool:
        """Whether a majority of the regions has told that it holds all that this store has, and nothing is open."""
        questions = {question for each in told.values() for question in each.questions}
        return (
            len(told) >= self.required(key)
            and not any(each.is_open for each in told.values())
            and not any(self._states.beyond(question) for question in questions)
        )

    # -- this region ------------------------------------------------------------------------------

    async def _carry_out(self, asked: _Asked, deadline: float) -> _Told:
        """Have a majority of the key's replicas in this region take a step; the leader, too, gets what they accept."""
        thresholds = majorities(self._local.write_sets(asked.key))
        request = Request(self._call, ACCEPTOR, msgspec.msgpack.encode(asked), _TOLD.decode, accept=self._learn)

        async def send(node: str, seconds: float) -> _Told | Outcome:
            try:
                answer = await (self._act(asked, seconds) if node == self._local.node else request(node, seconds))
            except EverwriteError:
                return Outcome(None)
            return answer if isinstance(answer, Outcome) or answer.done else Outcome(None)

        quorum = Quorum(lambda: thresholds)
        replies = await call_peers(send, quorum, deadline)
        done = quorum.is_met(replies)
        if done and asked.step is _Step.ACCEPT:
            stored = self._local.node in replies.answers
            await self._local.include_leader([asked.key], deadline - trio.current_time(), stored=stored)
        states = self._states.beyond(asked.question) if asked.question else []
        return _Told(
            done,
            any(each.is_open for each in replies.answers.values()),
            states,
            sorted({question for each in replies.answers.values() for question in each.questions}),
            self._store.transaction_positions(states),
        )

    async def _learn(self, told: _Told, seconds: float) -> None:
        await self._reach_transactions(told.transactions, seconds)
        self._states.join(told.states)

    async def take(self, payload: bytes, seconds: float) -> bytes:
        """Take a step for another replica. Raises `Unavailable` when this node isn't one."""
        return msgspec.msgpack.encode(await self._act(msgspec.msgpack.decode(payload, type=_Asked), seconds))

    async def _act(self, asked: _Asked, seconds: float) -> _Told:
        """Take a step as a replica."""
        await self._reach_transactions(asked.transactions, seconds)
        key, window = asked.key, asked.window
        await self._check_replica(key, seconds)
        if not self._local.vouches(key):
            raise Unavailable("this node's replica of the key does not count toward a quorum", required=1, alive=0)
        if window.end > self._newest_end():
            raise ClockDriftError(f"a reservation until {window.end} is too far ahead: check the nodes' clocks")
        self._states.join(asked.states)
        if asked.step is _Step.ACCEPT:
            self._local.note_joined([key])
        if asked.unused is not None:
            self._reservations.abandon(key, asked.unused)
        if asked.step is _Step.ABANDON:
            self._reservations.abandon(key, window)  # before the reads, which damage may fail
        newest = Written(*newest_write(self._store, key))
        is_open, done = self._reservations.is_open(key, newest), True
        match asked.step:
            case _Step.RESERVE:
                done = self._reservations.grant(key, window, newest)
            case _Step.ACCEPT:
                done = self._reservations.accept(key, window, Written(*asked.written), newest)
        states = self._states.beyond(asked.question) if asked.question else []
        return _Told(done, is_open, states, [self._store.question([key])], self._store.transaction_positions(states))
