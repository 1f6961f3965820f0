"""Having several regions do the same at once, each by a node of it that answers for the key.

The shell below GLOBAL_QUORUM and SERIAL: which node of a region is asked, when another one is, and when enough have
answered.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, Protocol, TypeVar

import msgspec
import trio

from everwrite.errors import ClockDriftError, EverwriteError, ProtocolError, TooLargeError, Unavailable
from everwrite.replica.read_repair import Conversation
from everwrite.server.placement.ring import quorum_of
from everwrite.server.quorum.node_choice import NodeChoice
from everwrite.server.quorum.remote import Outcome

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Call", "KeyStates", "PassOn", "Reach", "RegionCalls", "lacking", "required_regions"]

# Of the time that is left, what one node of a region gets at most before another one is asked, too.
ATTEMPTS_PART: Final = 0.5

# Has a node do something: by name, kind, payload, and within so many seconds.
Call = Callable[[str, int, bytes, float], Awaitable[Outcome]]


class PassOn(Protocol):
    """Has a node of this region do something that answers for a key: one alone if it `writes`."""

    def __call__(self, key: bytes, kind: int, payload: bytes, *, writes: bool, seconds: float) -> Awaitable[bytes]: ...


class Reach(NamedTuple):
    """How this node gets to others: the other regions, each with its nodes that can be reached now, what has a node
    of them, or one of this region, do something, and which one of them is asked."""

    own_region: str
    regions: Callable[[], Mapping[str, Sequence[str]]]
    call: Call
    pass_on: PassOn
    choice: NodeChoice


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
        """Take in what another node has told. Raises what `Database.join_states` raises."""
        if states:
            self._store.join_states(states)
            self.joined()

    def join_soon(self, states: list[bytes]) -> None:
        """As `join`, but durable only when `kept` returns, for which those who come at the same time wait together."""
        if not states:
            return
        conversation = Conversation()
        self._store.join_piece(states, conversation)
        self._soon += 1
        if not conversation.whole:
            self._store.forget_parts(conversation)
            raise ProtocolError("the states end in the middle of one: parts of it are missing, and it wasn't joined")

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


class _Late(NamedTuple):
    """When one more node of a region is asked, unless this one, if any, is sending an answer then."""

    at: float
    region: str
    unless_sends: str


Asked = TypeVar("Asked", bound=_AboutKey)
Told = TypeVar("Told")


class RegionCalls(Generic[Asked, Told]):
    """See the module. `kind` is that of the `Forward`, `asked` and `told` are the types that it carries.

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
        learn: Callable[[Told], object],
        once: bool = False,
    ) -> None:
        self._kind = kind
        self._asked = asked
        self._told = told
        self._own_region, self._regions, self._call, self._pass_on, self._choice = reach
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
        told: dict[str, Told] = {}
        failures: list[EverwriteError] = []
        rejected: list[str] = []
        untried = self._nodes_to_ask(asked)
        payloads = {region: msgspec.msgpack.encode(asked[region]) for region in untried}
        asking = Counter[str]()

        def is_over() -> bool:
            if len(told) >= needed and (not own or self._own_region in told or self._own_region not in asked):
                return True
            return len(asked) - len(rejected) < needed or (own and self._own_region in rejected)

        async def ask(region: str) -> None:
            asking[region] += 1
            try:
                if region in untried:
                    answer = await self._ask_region(payloads[region], untried[region], deadline)
                else:
                    answer = await self._carry_out(asked[region], deadline)
            except EverwriteError as error:  # this region can't
                if own:
                    failures.append(error)
                    nursery.cancel_scope.cancel()
                    return
                answer = None
            asking[region] -= 1
            # One answer of a region counts, and it may yet come from the other node that was asked.
            if region in told or region in rejected or (answer is None and asking[region]):
                return
            if answer is not None and (counts is None or counts(answer)):
                told[region] = answer
            else:
                rejected.append(region)
            if is_over():
                nursery.cancel_scope.cancel()

        if needed > 0:
            with trio.CancelScope(deadline=deadline):
                async with trio.open_nursery() as nursery:
                    for region in asked:
                        nursery.start_soon(ask, region)
                    for late in self._when_late(untried, payloads, deadline):
                        await trio.sleep_until(late.at)
                        is_open = late.region not in told and late.region not in rejected
                        if is_open and untried[late.region] and not self._choice.is_sending(late.unless_sends):
                            nursery.start_soon(ask, late.region)
        if failures:
            raise failures[0]
        return told

    def _nodes_to_ask(self, asked: Mapping[str, Asked]) -> dict[str, list[str]]:
        """The nodes of each other region that is asked, the first ones first."""
        regions, now = self._regions(), trio.current_time()
        return {
            region: self._choice.in_order(now, regions.get(region, ()), what.key)
            for region, what in asked.items()
            if region != self._own_region
        }

    def _when_late(
        self, nodes: Mapping[str, Sequence[str]], payloads: Mapping[str, bytes], deadline: float
    ) -> list[_Late]:
        """When one more node of a region is asked, should it have no answer by then; in this order."""
        times = []
        for region, names in nodes.items():
            if len(names) < 2:
                continue
            at, first = trio.current_time(), names[0]
            patience = self._choice.late_after(first, self._kind, len(payloads[region]))
            # Once more than there are others, since the first time may be passed over.
            for _ in names:
                left = deadline - at
                at += min(patience, left * ATTEMPTS_PART)
                times.append(_Late(at, region, first))
                # All may be slow, since there is too much to do: then asking more of them soon makes it worse.
                patience, first = left, ""
        return sorted(times)

    async def _ask_region(self, payload: bytes, untried: list[str], deadline: float) -> Told | None:
        """What another region tells, by one of its `untried` nodes, which are taken out; None when none does."""
        while untried and (left := deadline - trio.current_time()) > 0:
            outcome = await self._call(untried.pop(0), self._kind, payload, left)
            if outcome.data is None:
                continue
            # What can't be understood or joined is no answer: other regions may have one.
            with suppress(ProtocolError, ClockDriftError, TooLargeError, msgspec.MsgspecError):
                told = msgspec.msgpack.decode(outcome.data, type=self._told)
                self._learn(told)
                return told
        return None

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Answer for this region, or have a node of it do so that answers for the key. Raises what that raises."""
        asked = msgspec.msgpack.decode(payload, type=self._asked)
        if self._serves(asked.key):
            return msgspec.msgpack.encode(await self._carry_out(asked, trio.current_time() + seconds))
        if asked.passed_on:
            raise Unavailable("this node doesn't answer for the key", required=1, alive=0)
        passed_on = msgspec.structs.replace(asked, passed_on=True)  # type: ignore[type-var]
        payload = msgspec.msgpack.encode(passed_on)
        return await self._pass_on(asked.key, self._kind, payload, writes=self._once, seconds=seconds)


def required_regions(regions: Mapping[str, Sequence[str]]) -> int:
    """How many regions are a majority, of the others given and this one.

    Raises `Unavailable` when fewer can be reached.
    """
    missing = sorted(name for name, nodes in regions.items() if not nodes)
    required = quorum_of(len(regions) + 1)
    alive = len(regions) + 1 - len(missing)
    if alive < required:
        raise Unavailable(
            f"too few regions can be reached, {', '.join(missing)} can't; nothing was done: try again, or ask for "
            f"the level LOCAL_QUORUM (required {required}, alive {alive})",
            required=required, alive=alive,
        )  # fmt: skip
    return required


def lacking(sets: Sequence[Collection[str]], done: Collection[str]) -> list[str]:
    """The nodes that may yet complete a majority of each of some sets; none once there is one of each."""
    short = [{*names} for names in sets if len({*names}.intersection(done)) < quorum_of(len(names))]
    return sorted({name for names in short for name in names}.difference(done))
