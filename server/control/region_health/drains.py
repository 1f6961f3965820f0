"""Taking a region out of service, while whoever wants it asks how far that is.

First another region begins to write for its clients (`homes`), which takes moments. Then each of its nodes gives the
rights that it has of bounded counters to that region (`rights`): all at once, each as fast as its requests allow, and
however long that takes: no call waits for it. The node that sees to it asks them how far they are. A node that nobody
asks, as after a crash, hands over by itself.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.common.util.spawning import spawn
from everwrite.server.control.operations.runner import UNTIL_WOKEN, LongOperation, Runner
from everwrite.server.replication.protocol.wire.request_kinds import HAND_OVER
from everwrite.server.requests.rpc.rpc import Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.server.requests.homes.drain_switch import DrainSwitch
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.moves import Move
    from everwrite.server.requests.quorum.counter_rights import Rights
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Drains"]

logger = logging.getLogger("everwrite.drains")

POLL_SECONDS: Final = 0.1
# For a node to say how far it is.
ANSWER_SECONDS: Final = 5.0
# How long nobody may say that he goes on, before the drain is given up.
SILENCE_SECONDS: Final = 15.0
# After a node couldn't write, as when its disk is full.
RETRY_SECONDS: Final = 1.0
# Longer than a coordinator takes to reach all nodes of the region, or to find that it cannot.
RESUME_SECONDS: Final = 20.0


class _Asked(msgspec.Struct, array_like=True, frozen=True):
    """To a node of a region that is drained to `to`: hand your rights over, and say how far you are. Unless it was
    `passed_on`, have all other nodes there do so."""

    to: str
    passed_on: bool = False


class _Far(msgspec.Struct, array_like=True):
    """How far a node is: of how many counters it has handed rights over, and why it doesn't go on (empty: it does)."""

    done: bool = False
    counters: int = 0
    why: str = ""


@dataclass(slots=True)
class _Drain:
    """What this node sees to. `drained`: the other region writes; `nodes`: how far those of the drained one are."""

    region: str
    to: str
    force: bool
    running: bool = True
    drained: bool = False
    reason: str = ""
    nodes: dict[str, _Far] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _HandOver:
    """What this node hands over itself: by which move, and how far it is."""

    move: Move
    far: _Far = field(default_factory=_Far)


class Drains(Runner):
    """Drains a region, and reports the progress. `neighbours` gives the other nodes of this region."""

    kind = "drain"

    def __init__(
        self,
        homes: Homes,
        switch: DrainSwitch,
        rights: Rights,
        remote: Remote,
        *,
        region: str,
        node: str,
        neighbours: Callable[[], Sequence[str]],
    ) -> None:
        self._homes, self._switch = homes, switch
        self._rights = rights
        self._remote = remote
        self._region, self._node = region, node
        self._neighbours = neighbours
        self._drain: _Drain | None = None
        self._own: _HandOver | None = None
        self._nursery: trio.Nursery | None = None
        remote.servers[HAND_OVER] = self._serve
        self._resumes_at: float | None = None
        homes.followers.append(self.wake)

    async def step(self, nursery: trio.Nursery) -> float:
        """Begin this node's hand-over, if its region is drained and no coordinator asks for it."""
        self._nursery, move = nursery, self._unfinished()
        if move is None:
            self._resumes_at = None
            return UNTIL_WOKEN
        if self._resumes_at is None:
            self._resumes_at = trio.current_time() + RESUME_SECONDS
        elif trio.current_time() >= self._resumes_at:
            self._hand_over_to(move.region or "")
        return RETRY_SECONDS

    def operations(self) -> Iterator[LongOperation]:
        """The drain that this node coordinates, and its own part of one."""

        def shown(region: str, to: str | None, nodes: dict[str, _Far], *, forwards: bool) -> LongOperation:
            waiting_for = {
                f"{region}/{node}": far.why or f"handing over counter rights, {far.counters:,} so far"
                for node, far in nodes.items()
                if not far.done
            }
            phase = "hand over" if forwards else "forward writes"
            return LongOperation(
                f"{self.kind}:{region}", f"{region} to {to}", phase, int(forwards), 2, waiting_for, None
            )

        if (drain := self._drain) is not None and drain.running:
            yield shown(drain.region, drain.to, drain.nodes, forwards=drain.drained)
        if (move := self._unfinished()) is not None:
            far = self._own.far if self._own is not None and self._own.move == move else _Far()
            yield shown(self._region, move.region, {self._node: far}, forwards=True)

    async def cancel(self, region: str) -> None:
        """Let a region write again. Raises `Unavailable`."""
        await self._switch.drain(region, None)

    def _unfinished(self) -> Move | None:
        """This region's drain, unless this node has handed over for it."""
        move, own = self._homes.drain_of(self._region), self._own
        return None if own is not None and own.move == move and own.far.done else move

    # -- the node that sees to it -----------------------------------------------------------------

    def start(self, region: str, to: str, *, force: bool) -> None:
        """Begin to drain a region to another one, or go on with that; `status` says how far it is.

        `force`: without nodes that can't be reached. Raises `Unavailable`: nothing was begun.
        """
        under_way = self._drain
        if under_way is not None and under_way.running:
            if (under_way.region, under_way.to) == (region, to):
                return
            why = f"{under_way.region} is being drained to {under_way.to}: wait until that is done"
            raise Unavailable(why, required=1, alive=0)
        self._switch.check_drain(region, to)
        if self._nursery is None:
            raise Unavailable("this node is starting", required=1, alive=0)
        self._drain = _Drain(region, to, force)
        spawn(self._nursery, self._see_to, self._drain)

    def status(self) -> dict[str, Any]:
        """What /v1/regions/drain shows."""
        drain = self._drain
        if drain is None:
            drain = _Drain("", "", force=False, running=False)
        return {
            "state": "running" if drain.running else "failed" if drain.reason else "done" if drain.region else "none",
            "reason": drain.reason,
            "region": drain.region or None,
            "to": drain.to or None,
            "drained": drain.drained,
            "nodes_left": sorted(node for node, far in drain.nodes.items() if not far.done),
            "counters": sum(far.counters for far in drain.nodes.values()),
        }

    async def _see_to(self, drain: _Drain) -> None:
        try:
            move = await self._switch.drain(drain.region, drain.to, force=drain.force)
            drain.drained = True
            await self._follow(drain, move)
        except (EverwriteError, msgspec.MsgspecError) as error:
            drain.reason = str(error)
            logger.warning("%s was not completely drained to %s: %s [event=not_drained]", drain.region, drain.to, error)
        drain.running = False

    async def _follow(self, drain: _Drain, move: Move) -> None:
        """Wait until all nodes of a region have handed over what they have. Raises `Unavailable`."""
        payload = msgspec.msgpack.encode(_Asked(drain.to))
        heard_at = trio.current_time()
        while True:
            try:
                answer = await self._homes.ask_region(drain.region, HAND_OVER, payload, ANSWER_SECONDS)
            except Unavailable as error:
                why = str(error)
            else:
                nodes = msgspec.msgpack.decode(answer, type=dict[str, _Far])
                drain.nodes = nodes or drain.nodes
                left = {node: far for node, far in nodes.items() if not far.done}
                if nodes and not left:
                    return
                why = ", ".join(f"{node}: {far.why}" for node, far in left.items() if far.why)
                if any(not far.why for far in left.values()):
                    heard_at = trio.current_time()
            silent = trio.current_time() - heard_at > SILENCE_SECONDS
            # Nodes that were away may be the only ones to answer, and have yet to hear of the drain.
            if self._homes.has_ended(move) or (silent and not why):
                drain.drained = False
                raise Unavailable("it was restored, or drained to another region, meanwhile", required=1, alive=0)
            if silent:
                if drain.force:
                    return
                raise Unavailable(why, required=1, alive=0)
            await trio.sleep(POLL_SECONDS)

    # -- the nodes of the region ------------------------------------------------------------------

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        """Begin to hand over, unless that was done; how far the nodes are, by name. Nobody: none has heard of it."""
        asked = msgspec.msgpack.decode(payload, type=_Asked)
        unheard = _Far(why=f"it has not learned that {self._region} is drained to {asked.to}")
        own = self._hand_over_to(asked.to)
        passed_on = msgspec.msgpack.encode(_Asked(asked.to, passed_on=True))
        decode = msgspec.msgpack.Decoder(dict[str, _Far]).decode
        request = Request(self._remote.ask, HAND_OVER, passed_on, decode, seconds / 2)
        replies = await call_peers(request, everybody(() if asked.passed_on else self._neighbours()))
        heard = own is not None or any(node in told for node, told in replies.answers.items())
        found = {self._node: own or unheard}
        found |= {node: told.get(node, unheard) for node, told in replies.answers.items()}
        found |= {node: _Far(why=failure.refused or "no answer") for node, failure in replies.failures.items()}
        return msgspec.msgpack.encode(found if heard else {})

    def _hand_over_to(self, to: str) -> _Far | None:
        if self._nursery is None:
            raise Unavailable("this node is starting", required=1, alive=0)
        move = self._homes.drain_of(self._region)
        if move is None or move.region != to:
            return None
        own = self._own
        if own is None or own.move.region != to or (own.far.done and own.move != move):
            own = self._own = _HandOver(move)
            spawn(self._nursery, self._hand_over, own)
        # Drained to the same region once more: what is under way goes on.
        own.move = move
        return own.far

    async def _hand_over(self, own: _HandOver) -> None:
        to, far = own.move.region or "", own.far

        def note() -> None:
            far.counters += 1
            far.why = ""

        def wanted() -> bool:
            move = self._homes.drain_of(self._region)
            return self._own is own and move is not None and move.region == to

        while not far.done and wanted():
            try:
                far.done = await self._rights.hand_over(to, note, wanted)
                far.why = ""
            except EverwriteError as error:
                far.why = str(error)
                await trio.sleep(RETRY_SECONDS)
        if self._own is own and not far.done:
            self._own = None
