"""Having several regions do the same at once, each by a node of it that answers for the key.

The shell below GLOBAL_QUORUM and SERIAL: which node of a region is asked, when another one is, and when enough have
answered.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec
import trio

from everwrite.errors import EverwriteError, Unavailable
from everwrite.replica.receiving.fences import refuse_late_states
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.rpc import Call, Hedge, Hedged, Outcome, Quorum, Request, Threshold, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = [
    "CheckReplica",
    "KeyStates",
    "PassOn",
    "Reach",
    "RegionCalls",
    "StatesReply",
    "any_replica",
    "majorities",
    "required_regions",
]

# Of the time that is left, what one node of a region gets at most before another one is asked, too.
ATTEMPTS_PART: Final = 0.5

_Regions = Mapping[str, Sequence[str]]
CheckReplica = Callable[[bytes, float], Awaitable[None]]


class PassOn(Protocol):
    """Has a node of this region do something that answers for a key: one alone if it `writes`."""

    def __call__(self, key: bytes, kind: int, payload: bytes, *, writes: bool, seconds: float) -> Awaitable[bytes]: ...


async def _at_once(_positions: Mapping[int, int], _seconds: float) -> None:
    """For a node that follows no logs."""


async def any_replica(_key: bytes, _seconds: float) -> None:
    """`FenceGuard.check_replica` for a node whose keys never move."""


class Reach(NamedTuple):
    """How this node gets to others: the other regions, each with its nodes that can be reached now, what has a node
    of them, or one of this region, do something, and which one of them is asked.

    Regions that are `tunnelled` through Kafka are listed without nodes. `reach_transactions` is that of `Arrivals`.
    """

    own_region: str
    regions: Callable[[], Mapping[str, Sequence[str]]]
    call: Call
    pass_on: PassOn
    choice: NodeChoice
    tunnelled: Callable[[str], bool] = lambda _region: False
    reach_transactions: Callable[[Mapping[int, int], float], Awaitable[None]] = _at_once
    restrict: Callable[[bytes, _Regions], _Regions] = lambda _key, regions: regions

    def voters(self, key: bytes) -> _Regions:
        """Those of `regions` that store a key."""
        return self.restrict(key, self.regions())


class StatesReply(msgspec.Struct, frozen=True):
    """States with their `Store.transaction_positions`.

    For a fetch also the sender's applied vector, and the last transaction of each of its own origins, or 0.
    """

    states: list[bytes]
    transactions: dict[int, int] = {}
    applied: dict[int, int] = {}
    last_transactions: dict[int, int] = {}

    @staticmethod
    def decode(data: bytes) -> StatesReply:
        """Decode a reply. Raises `msgspec.DecodeError`."""
        return _STATES_REPLY.decode(data)


_STATES_REPLY: Final = msgspec.msgpack.Decoder(StatesReply)


class KeyStates:
    """States of single keys that nodes tell each other ahead of the log. `joined` is called after some were joined."""

    def __init__(self, store: Database, joined: Callable[[], object]) -> None:
        self._store = store
        self.joined = joined
        # How many times `join_soon` has joined something, and how many of these are durable.
        self._soon = self._kept = 0

    def beyond(self, question: bytes) -> list[bytes]:
        """What this store has that a question about one key doesn't cover.

        What lies behind the horizon every node holds that stores keys: see `Database.answer_piece`.
        """
        return self._store.answer_piece(question, 0)[0]

    def join(self, states: list[bytes]) -> None:
        """Take in what another node has told. Raises as `refuse_late_states` and `Database.join_states`."""
        if states:
            refuse_late_states(self._store, states)
            self._store.join_states(states)
            self.joined()

    def join_soon(self, states: list[bytes]) -> None:
        """As `join`, but durable only when `kept` returns, for which those who come at the same time wait together."""
        if not states:
            return
        refuse_late_states(self._store, states)
        self._store.join_piece(states)
        self._soon += 1

    async def kept(self) -> None:
        """Return once all that was joined is durable."""
        wanted = self._soon
        # The first to go on commits for all who were ready to join something.
        await trio.lowlevel.cancel_shielded_checkpoint()
        if self._kept < wanted:
            joined = self._soon
            self._store.commit()
            self._kept = joined
            self.joined()


class _AboutKey(Protocol):
    """What regions are asked: a msgspec structure with these fields."""

    @property
    def key(self) -> bytes: ...
    @property
    def passed_on(self) -> bool: ...


class RegionCalls[Asked: _AboutKey, Told]:
    """Sends one request to several regions. `kind` is that of the `Forward`, `asked` and `told` are its types.

    `serves` tells whether this node answers for a key. `carry_out` does here what is asked; `learn` takes what another
    region has told, and may raise what makes it no answer. One more node of a region is asked when the first one takes
    long, so that both may do it; what must be done `once` is only served here.
    """

    def __init__(
        self,
        kind: int,
        asked: type[Asked],
        told: type[Told],
        reach: Reach,
        *,
        serves: Callable[[bytes], bool],
        carry_out: Callable[[Asked, float], Awaitable[Told]],
        learn: Callable[[Told, float], Awaitable[None]] | None = None,
        once: bool = False,
    ) -> None:
        self._kind = kind
        self._asked = asked
        self._decode = msgspec.msgpack.Decoder(told).decode
        self._own_region, self._regions, self._call, self._pass_on, self._choice, *_ = reach
        self._serves = serves
        self._carry_out = carry_out
        self._learn = learn
        self._once = once

    async def ask(
        self,
        asked: Mapping[str, Asked],
        needed: int,
        deadline: float,
        counts: Callable[[Told], bool] | None = None,
        *,
        own: bool = True,
    ) -> dict[str, Told]:
        """Ask regions at once; what those told who did until `needed` had, or no more could.

        Only answers that `counts` accepts are among these. With `own` this region has to be, if it is asked, and what
        its quorum raises is raised.
        """
        assert not self._once, "several nodes may be asked"
        if needed <= 0:
            return {}
        thresholds = [Threshold(asked, needed)]
        if own and self._own_region in asked:
            thresholds.append(Threshold([self._own_region], 1))
        errors: list[EverwriteError] = []

        async def send(region: str, _seconds: float) -> Told | Outcome:
            try:
                told = await self._ask_region(region, asked[region], deadline)
            except EverwriteError as error:  # only this region raises
                errors.append(error)
                told = None
            return told if told is not None and (counts is None or counts(told)) else Outcome(None)

        replies = await call_peers(send, Quorum(lambda: thresholds), deadline)
        if own and errors:
            raise errors[0]
        return replies.answers

    async def _ask_region(self, region: str, asked: Asked, deadline: float) -> Told | None:
        """The answer of a region; None when none of its nodes gives one in time."""
        if region == self._own_region:
            return await self._carry_out(asked, deadline)
        request = Request(self._call, self._kind, msgspec.msgpack.encode(asked), self._decode, accept=self._learn)
        nodes = self._choice.in_order(trio.current_time(), self._regions().get(region, ()), asked.key)
        strategy = Hedged(nodes, self._hedges(nodes, len(request.payload), deadline))
        return (await call_peers(request, strategy, deadline)).first

    def _hedges(self, nodes: Sequence[str], size: int, deadline: float) -> list[Hedge]:
        """When further nodes of a region are called: once the first is late, then after half of the remaining time."""
        if len(nodes) < 2:
            return []
        now = trio.current_time()
        at = now + min(self._choice.late_after(nodes[0], self._kind, size), (deadline - now) * ATTEMPTS_PART)
        hedges = [Hedge(at, partial(self._choice.is_sending, nodes[0]))]
        # All nodes may be slow from overload, which early hedges would make worse.
        for _ in nodes[1:]:
            at += (deadline - at) * ATTEMPTS_PART
            hedges.append(Hedge(at))
        return hedges

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Answer for this region, or have a node of it do so that answers for the key. Raises what that raises."""
        asked = msgspec.msgpack.decode(payload, type=self._asked)
        if self._serves(asked.key):
            return msgspec.msgpack.encode(await self._carry_out(asked, trio.current_time() + seconds))
        if asked.passed_on:
            raise Unavailable("this node does not serve the key", required=1, alive=0)
        passed_on = msgspec.structs.replace(asked, passed_on=True)  # type: ignore[type-var]
        payload = msgspec.msgpack.encode(passed_on)
        return await self._pass_on(asked.key, self._kind, payload, writes=self._once, seconds=seconds)


def required_regions(regions: Mapping[str, Sequence[str]], tunnelled: Callable[[str], bool]) -> int:
    """How many regions are a majority, of the others given and this one.

    Raises `Unavailable` when fewer can be reached.
    """
    missing = sorted(name for name, nodes in regions.items() if not nodes)
    required = quorum_of(len(regions) + 1)
    alive = len(regions) + 1 - len(missing)
    if alive < required:
        behind_kafka = [name for name in missing if tunnelled(name)]
        if len(regions) + 1 - len(behind_kafka) < required:
            raise Unavailable.counted(
                "GLOBAL_QUORUM and SERIAL need direct links to a majority of the regions, but this node reaches "
                f"{', '.join(behind_kafka)} through Kafka; nothing was done: ask for the level LOCAL_QUORUM",
                required,
                alive,
            )
        raise Unavailable.counted(
            f"too few regions can be reached, {', '.join(missing)} can't; nothing was done: try again, or ask for "
            "the level LOCAL_QUORUM",
            required,
            alive,
        )
    return required


def majorities(sets: Iterable[Collection[str]]) -> list[Threshold]:
    """A majority of each of these sets of nodes."""
    return [Threshold(names, quorum_of(len(names))) for names in sets]
