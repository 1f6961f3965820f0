"""Reads the change feed of this node's store, for its own clients and for the other nodes of its region."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.key_map import KeyMap
from everwrite.errors import CursorExpiredError, ProtocolError, Unavailable, translating
from everwrite.feed.cursor import Shard
from everwrite.feed.progress import lost_origins, rewound
from everwrite.feed.reader import FeedReader
from everwrite.server.common.placement.ring import partitions_in
from everwrite.server.common.util.fair_shares import FairLimiter, OnOveruse, ignore_overuse
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.services.feed.acknowledgements import Acknowledgements
from everwrite.server.services.feed.messages import Expired, Hold, Read, ShardPage
from everwrite.server.services.feed.mirror_view import MirrorView
from everwrite.server.services.feed.plan import mask_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.replication.replicator.commit_waits import CommitWaits
    from everwrite.server.requests.rpc.rpc import Call

__all__ = ["CATCH_UP_SECONDS", "Source"]

# How long a consumer that comes from another node waits for this one to get what it has seen there.
CATCH_UP_SECONDS: Final = 1.5
# Under load, this many seconds of writes share a page.
LINGER_SECONDS: Final = 0.002
# A commit of the node's own background work is not announced.
RECHECK_SECONDS: Final = 0.25
# Waits end on multiples of this, so that idle consumers share their wake-ups.
BEAT_SECONDS: Final = 0.05
SEARCHES_MAX: Final = 2
# A longer wait for a search shows in the status.
SEARCH_WAIT_SECONDS: Final = 1.0

_REQUESTS: Final = msgspec.msgpack.Decoder(Read | Hold)


class Source:
    """Serves shards from the local log. `ready_reasons()` is empty while the node may serve clients."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        arrivals: Arrivals,
        neighbours: Callable[[], Sequence[str]],
        call: Call,
        ready_reasons: Callable[[], Sequence[str]],
        timeout_seconds: float,
        commits: CommitWaits,
        key_map: Callable[[], KeyMap] = KeyMap,
        on_overuse: OnOveruse = ignore_overuse,
    ) -> None:
        self._store, self._key_map = store, key_map
        self._commits, self._timeout_seconds = commits, timeout_seconds
        self._reader = FeedReader(store)
        self._membership = membership
        self._view = MirrorView(membership)
        self._arrivals = arrivals
        self._ready_reasons = ready_reasons
        self._acknowledgements = Acknowledgements(
            store, self._reader, membership, arrivals, neighbours, call, timeout_seconds
        )
        self._searches, self._on_overuse = FairLimiter(SEARCHES_MAX), on_overuse
        self._waiting = trio.lowlevel.ParkingLot()
        self._waiting_since = 0  # the committed position at which `watches_log` was set
        self._rechecks = False  # one of the waiting readers has a timer, for all
        self._interruptions, self._layout = 0, (membership.ring, key_map())
        self.watches_log = False
        self._regions: dict[int, str] = {}
        self._authors: dict[int, str] = {}

    def log_grew(self) -> None:
        """The store may have committed changes."""
        if self.watches_log and self._reader.committed > self._waiting_since:
            self.watches_log = False
            self._waiting.unpark_all()

    def interrupt(self) -> None:
        """End the waits of all idle readers, so that they check their rights and this node again."""
        self._interruptions += 1
        self._waiting.unpark_all()

    async def serve(self, payload: bytes, _seconds: float) -> bytes:
        """Answer a request of another node."""
        with translating(msgspec.DecodeError, ProtocolError, "a request of the change feed is malformed: "):
            request = _REQUESTS.decode(payload)
        if isinstance(request, Read):
            return msgspec.msgpack.encode(await self.read(request))
        await self._acknowledgements.hold(request.positions)
        return b"\1"

    async def read(self, request: Read) -> ShardPage | Expired:
        """The next page of acknowledged changes. Raises `Unavailable` if another replica should be asked."""
        try:
            return await self._read(request)
        except CursorExpiredError as error:
            return Expired(str(error))

    async def _read(self, request: Read) -> ShardPage:
        reader, shard, rewind = self._reader, request.shard, False
        self._check_replica(shard)
        self._store.announce_log_reader()
        if shard.position is None:
            shard = reader.begin(shard)
            return ShardPage([], shard, reader.has_more(shard))
        if not reader.is_located(shard):
            shard, rewind = await self._adopt(shard, request.host)
        elif request.wait_seconds > 0 and not reader.has_more(shard):
            with trio.move_on_at(math.ceil((trio.current_time() + request.wait_seconds) / BEAT_SECONDS) * BEAT_SECONDS):
                await self._wait_for_more(shard)
        # From here to the read nothing is awaited, so the partitions cannot move away in between.
        partitions = self._check_replica(shard)
        if not reader.is_located(shard):
            return ShardPage([], shard, True, rewind)
        self._learn_names()
        if (view := request.selection.mirror) and view != self._view.digest(self._key_map()):
            raise Unavailable("the region's nodes differ in their settings", required=1, alive=0)
        events, shard, included = reader.read(shard, request.selection, self._regions, self._key_map())
        has_more = reader.has_more(shard) or bool(view and shard.bookmark and shard.bookmark.offset < reader.end)
        if events:
            awaited = self._commits.upto(included, partitions)
            await self._acknowledgements.wait(included, self._authors, partitions)
            if not await self._commits.committed(awaited, self._timeout_seconds):
                raise Unavailable("the next changes are not committed", required=1, alive=0)
        return ShardPage(events, shard, has_more, rewind)

    def _check_replica(self, shard: Shard) -> int:
        """The shard's partitions as a bit mask. Raises `Unavailable` unless this node can serve them.

        An isolated node would show an idle feed, and one that lacks a partition would show its keys deleted.
        """
        ring, node = self._membership.ring, self._membership.identity.node
        if (reasons := self._ready_reasons()) or ring is None:
            raise Unavailable(f"{node} is not ready: {'; '.join(reasons)}", required=1, alive=0)
        held = ring.holdings(node)
        unfilled = int.from_bytes(self._store.unfilled_partitions(ring.bits), "little")
        complete = partitions_in(shard.partitions) <= held if shard.partitions else len(held) == ring.partitions
        if not complete or unfilled & mask_of(shard, ring):
            raise Unavailable(f"{node} does not hold all partitions that were asked for", required=1, alive=0)
        return mask_of(shard, ring)

    async def _adopt(self, shard: Shard, host: str) -> tuple[Shard, bool]:
        """Find the place of a shard that was read elsewhere. Also returns whether the consumer has to be warned."""
        with trio.move_on_after(CATCH_UP_SECONDS):
            await self._arrivals.reach(shard.seen)
        self._learn_names()
        applied = self._store.applied
        rewind = not all(self._is_on_its_way(each, shard.seen[each], applied) for each in lost_origins(shard, applied))
        began = trio.current_time()
        async with self._searches.turn(host):
            if trio.current_time() - began > SEARCH_WAIT_SECONDS:
                self._on_overuse("change feed cursors waited for a search of the log", host or "unknown")
            located = await trio.to_thread.run_sync(self._reader.locate, rewound(shard, applied))
        return located, rewind

    def _is_on_its_way(self, origin: int, timestamp: int, applied: Mapping[int, int]) -> bool:
        """Whether a delivered change that this node lacks is certain to arrive.

        A change of this region was delivered only when a majority had it. It is lost all the same if its author has
        gone on without it, as after a restore from a backup.
        """
        author = self._authors.get(origin)
        if author is None or author == self._membership.identity.node:
            return False
        return not any(node == author and applied.get(other, 0) > timestamp for other, node in self._authors.items())

    async def _wait_for_more(self, shard: Shard) -> None:
        committed, interruptions = self._reader.committed, self._interruptions
        try:
            while not self._reader.has_more(shard) and interruptions == self._interruptions:
                if not self.watches_log:
                    self._waiting_since, self.watches_log = committed, True
                await (self._waiting.park() if self._rechecks else self._recheck())
                committed = self._reader.committed
        finally:
            if not self._rechecks:
                self._waiting.unpark()  # it takes the timer over
        await trio.sleep(LINGER_SECONDS)

    async def _recheck(self) -> None:
        self._rechecks = True
        try:
            with trio.move_on_after(RECHECK_SECONDS):
                await self._waiting.park()
        finally:
            self._rechecks = False
            self.log_grew()
        before, self._layout = self._layout, (self._membership.ring, self._key_map())
        if before != self._layout or self._ready_reasons():
            self.interrupt()

    def _learn_names(self) -> None:
        if not self._store.applied.keys() <= self._regions.keys():
            own, names = self._membership.identity.region, origin_names(self._store)
            self._regions = {origin: region for origin, (region, _) in names.items()}
            self._authors = {origin: node for origin, (region, node) in names.items() if region == own}
