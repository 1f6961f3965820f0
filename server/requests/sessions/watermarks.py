"""How old what this node holds may be: of each region, up to which moment all that was written there is here.

The nodes of a region are asked how far their logs have come, and once this node has applied as much, it holds all that
was acknowledged there before the question was sent. The age of a region is the time since then, by this node's clock
alone. Questions are only asked while somebody reads with a bound, and fewer the longer the log takes: of a region that
is far behind they would only hold it up. So the number of those that wait for the log grows with the logarithm of the
time that they wait.
"""

import math
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.errors import Stale, Unavailable
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import POSITIONS
from everwrite.server.requests.rpc.rpc import Call, InTurn, Quorum, Request, Threshold, call_peers

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals

__all__ = ["Watermarks"]

ANSWER_SECONDS: Final = 1.0
# What a region has told of is waited for at least so long, even if nobody allows as much: refusals name ages.
APPLY_SECONDS_MIN: Final = 5.0
# Of the bound that somebody wants, or of what the log already takes, after how much the next question is asked.
RENEWED_PART: Final = 0.25
RENEWED_SECONDS_MIN: Final = 0.01

# After a region's name: the node answers for its whole region.
_RELAY: Final = b"\0"

_POSITIONS: Final = msgspec.msgpack.Decoder(dict[int, int])
_RELAYED: Final = msgspec.msgpack.Decoder(tuple[dict[int, int]])


class Watermarks:
    """Measures each region's staleness.

    `regions` gives the nodes that can be asked by region, this one's neighbours among them, and `required` how many of
    a region have to answer (this node not counted): so many that together they hold all that was acknowledged there.
    `stores`: this node holds keys.
    """

    def __init__(
        self,
        store: Database,
        arrivals: Arrivals,
        *,
        own_region: str,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        required: Callable[[str], int],
        call: Call,
        stores: Callable[[], bool] = lambda: True,
    ) -> None:
        self._stores = stores
        self._store = store
        self._arrivals = arrivals
        self._own_region = own_region
        self._regions = regions
        self._required = required
        self._call = call
        # Of each region, the moment up to which everything is here, that of the last question, and by their moments the
        # questions of which something isn't here yet, each with what ends it.
        self._here: dict[str, float] = {}
        self._asked: dict[str, float] = {}
        self._under_way: defaultdict[str, dict[float, trio.CancelScope]] = defaultdict(dict)
        # The largest bound that somebody has asked for lately, and until when that is lately.
        self._allowed = 0.0
        self._allowed_until = -math.inf
        # Who waits, by limit; the number keeps those of the same limit apart.
        self._readers: list[tuple[float, int, trio.Event]] = []
        self._numbers = count()
        # There is something to do for `run`.
        self._stirred = trio.Event()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Ask what has to be asked, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            while True:
                self._stirred = trio.Event()
                due = math.inf
                if self._readers:
                    ages = self.ages()
                    self._wake(max(ages.values(), default=0.0))
                    # Whoever waits for the least has the others served, too.
                    due = self._ask(ages, self._readers[0][0]) if self._readers else due
                with trio.move_on_at(due):
                    await self._stirred.wait()

    def ages(self) -> dict[str, float]:
        """By region how many seconds ago all that was acknowledged there was here; infinite: nobody knows."""
        now = trio.current_time()
        return {region: now - self._here.get(region, -math.inf) for region in self._regions()}

    async def reach(self, limit: float, seconds: float) -> dict[str, float]:
        """Wait until no region's age is above `limit`, in seconds, but at most `seconds`; the ages. Raises `Stale`."""
        now = trio.current_time()
        deadline = now + seconds
        if limit >= self._allowed or now > self._allowed_until:
            self._allowed, self._allowed_until = limit, now + limit
        while True:
            ages = self.ages()
            late = {region: age for region, age in ages.items() if age > limit}
            # Also when all is well: whoever reads so is likely to do it again.
            self._ask(ages, limit)
            if not late:
                return ages
            if trio.current_time() >= deadline:
                shown = ", ".join(f"{region} {_shown(age)}" for region, age in sorted(late.items()))
                raise Stale(
                    "this node's data from other regions is staler than the request allows, or of unknown age; "
                    "nothing was done: try again, ask another region, or allow more "
                    f"(limit {limit * 1000:.0f} ms: {shown})",
                    ages=late,
                )
            with trio.move_on_at(deadline):
                await self._wait(limit)

    async def _wait(self, limit: float) -> None:
        """Wait until no region's age was above `limit`."""
        reader = limit, next(self._numbers), trio.Event()
        insort(self._readers, reader)
        if self._readers[0] is reader:
            self._stirred.set()
        try:
            await reader[2].wait()
        finally:
            place = bisect_left(self._readers, reader)
            if self._readers[place : place + 1] == [reader]:
                del self._readers[place]

    def _wake(self, age: float) -> None:
        """Wake those who allow as much."""
        while self._readers and self._readers[-1][0] >= age:
            self._readers.pop()[2].set()

    def _ask(self, regions: Mapping[str, float], limit: float) -> float:
        """Ask regions how far they have come, unless that was done a moment ago; when it is to be done again."""
        now = trio.current_time()
        next_at = math.inf
        for region in regions:
            asked, pause = self._asked.get(region, -math.inf), self._pause(region, limit)
            if self._nursery is not None and asked + pause <= now:
                self._end_useless(region, now)
                self._asked[region] = asked = now
                self._under_way[region][now] = scope = trio.CancelScope()
                spawn(self._nursery, self._look, region, now, scope)
            next_at = min(next_at, asked + pause)
        return next_at

    def _pause(self, region: str, limit: float) -> float:
        """How long after a question about a region the next one comes."""
        here = self._here.get(region, -math.inf)
        under_way = [at for at in self._under_way[region] if at > here]
        taken = under_way[-1] - under_way[0] if under_way else 0.0
        return max(RENEWED_SECONDS_MIN, RENEWED_PART * max(limit, taken))

    def _end_useless(self, region: str, now: float) -> None:
        """End the questions about a region that are older than what is here, or than anybody allows."""
        oldest = max(self._here.get(region, -math.inf), now - max(APPLY_SECONDS_MIN, self._allowed))
        under_way = self._under_way[region]
        for since in [since for since in under_way if since <= oldest]:
            under_way.pop(since).cancel()

    async def _look(self, region: str, since: float, scope: trio.CancelScope) -> None:
        """Learn how far a region has come, and note when as much is here."""
        with scope:
            positions = await self.positions(region)
            if positions is not None:
                await self._arrivals.reach(positions)
                self._here[region] = max(since, self._here.get(region, -math.inf))
        self._under_way[region].pop(since, None)
        self._stirred.set()

    async def positions(self, region: str) -> dict[int, int] | None:
        """How far the logs of a region's nodes have come; None: too few have answered."""
        nodes, required = self._regions().get(region, ()), self._required(region)
        if region != self._own_region and 0 < len(nodes) < required:
            # With gateways, a node has links to only some nodes of another region.
            relay = Request(self._call, POSITIONS, region.encode() + _RELAY, _RELAYED.decode, 2 * ANSWER_SECONDS)
            first = (await call_peers(relay, InTurn(lambda: nodes))).first
            return None if first is None else first[0]
        thresholds = [Threshold(nodes, required)]
        request = Request(self._call, POSITIONS, region.encode(), _POSITIONS.decode, ANSWER_SECONDS)
        quorum = Quorum(lambda: thresholds)
        replies = await call_peers(request, quorum)
        return merge(*replies.answers.values()) if quorum.is_met(replies) else None

    async def acknowledged(self, region: str) -> dict[int, int] | None:
        """Positions that cover a region's quorum writes. Unlike `positions`, they include this node's."""
        found = await self.positions(region)
        return merge(found, self._own_positions()) if found is not None and region == self._own_region else found

    async def serve(self, payload: bytes, _seconds: float) -> bytes:
        """Tell how far this node has the logs of its region's nodes, or how far the region has, if asked to relay.

        Raises `Unavailable` when it stores nothing, or when too few of its neighbours answer.
        """
        if not self._stores():
            raise Unavailable("this node has no replica that counts toward a quorum", required=1, alive=0)
        if not payload.endswith(_RELAY):
            return msgspec.msgpack.encode(self._own_positions())
        if (found := await self.acknowledged(self._own_region)) is None:
            raise Unavailable(f"too few nodes of {self._own_region} have answered", required=1, alive=0)
        return msgspec.msgpack.encode([found])

    def _own_positions(self) -> dict[int, int]:
        names = origin_names(self._store)
        applied = self._store.applied
        here = {origin: timestamp for origin, timestamp in applied.items() if self._is_near(names.get(origin))}
        return {**here, self._store.origin: applied.get(self._store.origin, 0)}

    def _is_near(self, name: tuple[str, str] | None) -> bool:
        return name is not None and name[0] == self._own_region


def _shown(age: float) -> str:
    return "never" if age == math.inf else f"{age * 1000:.0f} ms"
