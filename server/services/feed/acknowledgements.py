"""Holds back a page of the feed until the changes in it are acknowledged.

A change of this region is, once a majority of its replicas has committed it. A change of another region is, once this
node has committed it: it is then stored in two regions.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.tokens import lack_of
from everwrite.errors import Unavailable
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.replication.protocol.wire.request_kinds import FEED
from everwrite.server.requests.rpc.rpc import Call, Outcome, Quorum, Threshold, call_peers
from everwrite.server.services.feed.messages import Hold

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.feed.reader import FeedReader
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.replication.replicator.arrivals import Arrivals

__all__ = ["Acknowledgements"]

# Replicas' acknowledgements of the log usually settle it, so they get this long before anybody is asked.
ASK_AFTER_SECONDS: Final = 0.002
# In a sharded cluster nobody passes on the changes of a dead node, so the other replicas have them or will not get
# them soon. Failing early leaves the consumer's request the time to go on at one of those.
DEAD_AUTHOR_SECONDS: Final = 0.25


class Acknowledgements:
    """Waits for the replicas of the region, for at most `timeout_seconds` a page. `neighbours()` are alive."""

    def __init__(
        self,
        store: Database,
        reader: FeedReader,
        membership: Membership,
        arrivals: Arrivals,
        neighbours: Callable[[], Sequence[str]],
        call: Call,
        timeout_seconds: float,
    ) -> None:
        self._store = store
        self._reader = reader
        self._membership = membership
        self._arrivals = arrivals
        self._neighbours = neighbours
        self._call = call
        self._timeout_seconds = timeout_seconds
        self._write_sets: tuple[Ring, dict[tuple[str, ...], int]] | None = None

    async def hold(self, positions: Mapping[int, int]) -> None:
        """Wait until this node has committed the changes up to `positions`."""
        await self._arrivals.reach(positions)
        if self._reader.committed < self._reader.end:
            await trio.to_thread.run_sync(self._store.commit)

    async def wait(self, included: Mapping[int, int], authors: Mapping[int, str], partitions: int) -> None:
        """Wait for the changes up to `included` in `partitions`, a bit mask. Raises `Unavailable`.

        `authors`: this region's nodes by origin.
        """
        await self.hold(included)
        horizon = self._store.horizon
        for origin, timestamp in included.items():
            if origin in authors and timestamp > horizon.get(origin, 0):
                await self._wait_for_majority({origin: timestamp}, authors[origin], partitions)

    async def _wait_for_majority(self, position: dict[int, int], author: str, partitions: int) -> None:
        if not self._missing(position, author, partitions):
            return
        await trio.sleep(ASK_AFTER_SECONDS)
        payload = msgspec.msgpack.encode(Hold(position))

        async def ask(node: str, seconds: float) -> bool | Outcome:
            outcome = await self._call(node, FEED, payload, seconds)
            # An empty answer is that of a request that has timed out.
            return True if outcome.data else Outcome(None)

        membership, seconds = self._membership, self._timeout_seconds
        if membership.anywhere_sharded and author not in (membership.identity.node, *self._neighbours()):
            seconds = min(seconds, DEAD_AUTHOR_SECONDS)
        quorum = Quorum(lambda: self._missing(position, author, partitions), retry=True)
        if not quorum.is_met(await call_peers(ask, quorum, trio.current_time() + seconds)):
            raise Unavailable("too few replicas have the next changes", required=1, alive=0)

    def _missing(self, position: Mapping[int, int], author: str, partitions: int) -> list[Threshold]:
        """For each replica set that is not known to have a majority, how many more nodes have to hold `position`."""
        membership = self._membership
        own = membership.identity.node
        holders = {own, *(peer.node for peer in membership.members() if lack_of(peer.acked, position) is None)}
        if membership.anywhere_sharded:
            # There a change leaves its author only when it is durable, and nobody passes it on if the author dies.
            holders.add(author)
        thresholds = [
            Threshold({*nodes} - holders, quorum_of(len(nodes)) - len(holders.intersection(nodes)))
            for nodes, held in self._replica_sets().items()
            if held & partitions and own in nodes and author in nodes
        ]
        return [each for each in thresholds if each.count_min > 0]

    def _replica_sets(self) -> dict[tuple[str, ...], int]:
        """The partitions of each replica set, as a bit mask."""
        ring = self._membership.ring
        if ring is None:
            return {}
        if self._write_sets is None or self._write_sets[0] is not ring:
            sets: dict[tuple[str, ...], int] = defaultdict(int)
            for partition in range(ring.partitions):
                for nodes in ring.write_sets(partition):
                    sets[tuple(sorted(nodes))] |= 1 << partition
            self._write_sets = ring, sets
        return self._write_sets[1]
