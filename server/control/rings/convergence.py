"""Up to which moment all regions are proven equal.

A proof begins with a *cut*: how far the logs of all regions have come, by so many of their nodes that together they
hold all that was acknowledged there. Then each node of this region compares what it holds with its neighbours, and with
the replicas in each other region, by Merkle digests (see `reconcile`), neither side before it has come as far as the
cut. What differs is joined on both sides: as a rule what was written meanwhile. If anything did, all is compared again,
since what only one region had has got to this one by then, but maybe not to those that were compared before it.

So whatever was acknowledged anywhere before the proof began is everywhere once it ends, whatever any log has lost. One
node of the cluster does this at intervals by itself; as a comparison of the regions it is their anti-entropy, too.
While a region is away the others are compared all the same, but nothing is proven.
"""

import logging
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.crdt.clock import covers, merge
from everwrite.errors import EverwriteError, Unavailable
from everwrite.server.common.placement.residency import excluded, stored_nowhere
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.residency import Residency
from everwrite.server.replication.protocol.wire.request_kinds import PROVE
from everwrite.server.replication.replicator.background_pace import SLOWDOWN_MAX
from everwrite.server.requests.rpc.rpc import Outcome

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Convergence"]

logger = logging.getLogger("everwrite.convergence")

POLL_SECONDS: Final = 0.02
# For all that one node compares, also while it gives way to requests; and for it to come as far as the cut.
PART_SECONDS: Final = 120.0 * SLOWDOWN_MAX
CUT_SECONDS: Final = 60.0
# So often at most: what only one region had has got to the node here that compares with it after the first time, to all
# nodes here after the second, and from these to all regions after the third.
ROUNDS: Final = 3


class _Part(msgspec.Struct, array_like=True):
    """What one node has compared: partitions, by node. `keys` differed."""

    compared: dict[str, list[int]]
    keys: int


class Convergence:
    """Proves that all regions have every write up to some time.

    `regions` gives the nodes that can be asked by region, this one's neighbours among them; `positions` how far a
    region has come, None when too few answer. `stores`: this node holds keys. `drift_ms`: how far clocks may be apart.
    `compare(after)` starts this node's anti-entropy unless it is running, and `compared` is `Repairs.result`.
    """

    def __init__(
        self,
        store: Database,
        *,
        region: str,
        node: str,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        positions: Callable[[str], Awaitable[dict[int, int] | None]],
        compare: Callable[[Mapping[int, int]], bool],
        compared: Callable[[], tuple[Mapping[str, frozenset[int]], int] | None],
        call: Callable[[str, int, bytes, float], Awaitable[Outcome]],
        rings: Callable[[], Mapping[str, Ring]],
        stores: Callable[[], bool],
        drift_ms: int,
        interval: float,
        residency: Residency,
        chance: Callable[[], float] = random.random,
    ) -> None:
        # Unix milliseconds up to which all that was acknowledged is everywhere; 0: that was never proven here.
        self.as_of_ms = 0
        self._residency = residency
        self._store = store
        self._region, self._node = region, node
        self._regions = regions
        self._positions = positions
        self._begin_comparison, self._comparison_result = compare, compared
        self._call = call
        self._rings = rings
        self._stores = stores
        self._drift_ms = drift_ms
        self._interval = interval
        self._chance = chance
        self._wanted = trio.Event()
        self._running = False
        self._reason = ""
        self._proven: tuple[str, ...] = ()
        self._keys = 0
        self._ended = self._round = 0
        self._waiting_for: set[str] = set()

    async def run(self) -> None:
        """Prove when asked to, and at intervals if that is this node's task, until cancelled."""
        while True:
            with trio.move_on_after(self._interval * (0.5 + self._chance())):
                await self._wanted.wait()
            wanted, self._wanted = self._wanted.is_set(), trio.Event()
            if wanted or self._leads():
                await self._prove()
                self._ended, self._round = self._ended + 1, 0
            self._running = self._wanted.is_set()

    def start(self) -> None:
        """Begin a proof, after the one under way, whose cut is too early; `status` says what comes of it."""
        self._running = True
        self._wanted.set()

    def status(self) -> dict[str, Any]:
        """What /v1/converged shows."""
        return {
            "state": "running" if self._running else "failed" if self._reason else "done" if self.as_of_ms else "none",
            "reason": self._reason,
            "as_of_ms": self.as_of_ms or None,
            "regions": list(self._proven),
            "keys_differed": self._keys,
            "ended": self._ended,
            **({"round": self._round, "waiting_for": sorted(self._waiting_for)} if self._round else {}),
            **({"left_out": left_out} if (left_out := self._residency.left_out()) else {}),
        }

    def _leads(self) -> bool:
        """Whether this is the first node, by name, of the first reachable region that stores some keys."""
        there = {name: nodes for name, nodes in self._regions().items() if nodes and name != self._region}
        first = min([self._node, *self._regions().get(self._region, ())])
        rules, earlier = self._residency.plan.serving, [name for name in there if name < self._region]
        is_first = not earlier or bool(rules and stored_nowhere(rules, earlier) - excluded(rules, self._region))
        return bool(there) and self._stores() and is_first and self._node == first

    # -- the node that sees to it -----------------------------------------------------------------

    async def _prove(self) -> None:
        self._running = True
        before_ms = self._store.now_ms() - self._drift_ms
        try:
            names = sorted({self._region, *self._regions()})
            positions = {name: found for name in names if (found := await self._positions(name)) is not None}
            # Those that are there needn't wait for the others to repair each other, only for the proof.
            cut = merge(*positions.values())
            self._keys = keys = await self._compare(cut, positions)
            for _ in range(ROUNDS - 1):
                if keys:
                    keys = await self._compare(cut, positions)
            if away := [name for name in names if name not in positions]:
                raise Unavailable(
                    f"too few nodes of region {' and of '.join(away)} reported positions; the others were compared",
                    required=len(names), alive=len(positions),
                )  # fmt: skip
        except EverwriteError as error:
            self._reason = str(error)
            logger.warning("convergence was not verified: %s [event=not_converged]", error)
        else:
            self.as_of_ms, self._reason, self._proven = before_ms, "", tuple(names)

    async def _compare(self, cut: Mapping[int, int], names: Collection[str]) -> int:
        """Have all nodes of this region compare what they hold; how many keys differed. Raises `Unavailable`."""
        nodes = [*([self._node] if self._stores() else ()), *self._regions().get(self._region, ())]
        self._round += 1
        self._waiting_for = set(nodes)
        parts: list[_Part] = []
        failures: list[str] = []

        async def ask(node: str) -> None:
            outcome = await self._call(node, PROVE, msgspec.msgpack.encode(dict(cut)), PART_SECONDS)
            self._waiting_for.discard(node)
            if outcome.data is None:
                # What the others hold is repaired all the same.
                failures.append(f"{node} did not complete anti-entropy: {outcome.refused or 'no answer'}")
            else:
                parts.append(msgspec.msgpack.decode(outcome.data, type=_Part))

        await map_concurrently(ask, nodes)
        failures.sort()
        rings = self._rings()
        failures += [f"the ring of region {name} isn't known" for name in sorted({self._region, *names} - rings.keys())]
        if failures:
            raise Unavailable("; ".join(failures), required=len(nodes), alive=len(parts))
        compared: defaultdict[str, set[int]] = defaultdict(set)
        for part in parts:
            for name, partitions in part.compared.items():
                compared[name].update(partitions)
        for node in nodes:
            compared[f"{self._region}/{node}"] |= rings[self._region].holdings(node)
        for name in names:
            self._check_compared(rings[name], compared)
        return sum(part.keys for part in parts)

    def _check_compared(self, ring: Ring, compared: Mapping[str, Collection[int]]) -> None:
        """Raise `Unavailable` unless so many replicas of each partition were compared that each majority has one."""
        for partition in range(ring.partitions):
            replicas = ring.read_set(partition)
            done = sum(partition in compared.get(f"{ring.region}/{node}", ()) for node in replicas)
            needed = len(replicas) - quorum_of(len(replicas)) + 1
            if done < needed:
                raise Unavailable(
                    f"of region {ring.region} too few replicas could be compared, of partition {partition} {done} of "
                    f"{needed}: are its nodes connected?",
                    required=needed, alive=done,
                )  # fmt: skip

    # -- each node --------------------------------------------------------------------------------

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Compare what this node holds, once it has come as far as the cut. Raises `Unavailable`."""
        cut = msgspec.msgpack.decode(payload, type=dict[int, int])
        with trio.move_on_after(min(CUT_SECONDS, seconds / 2)) as waiting:
            # Nobody tells of the one, and the other happens in the replication machine.
            while not covers(self._store.applied, cut) or not self._begin_comparison(cut):  # noqa: ASYNC110
                await trio.sleep(POLL_SECONDS)
        if waiting.cancelled_caught:
            raise Unavailable("it lags behind other nodes, or is busy with another comparison", required=1, alive=0)
        while (result := self._comparison_result()) is None:  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
        compared, keys = result
        return msgspec.msgpack.encode(_Part({name: sorted(done) for name, done in compared.items()}, keys))
