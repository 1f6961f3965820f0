"""Fetches the keys that a new leader has missed, so that it can list keys while it is catching up.

A read names its keys, and the leader fetches those from a majority. A listing names none, so the leader first asks a
majority which keys have updates beyond its own positions, and reads them. Once per tenure is enough.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.errors import Unavailable
from everwrite.replica.log.updated_keys import updated_keys
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.leadership.replica_sets import ReplicaSets, encode_mask, majority
from everwrite.server.replication.protocol.wire.messages import Mask, Vector
from everwrite.server.replication.protocol.wire.request_kinds import LISTING
from everwrite.server.requests.rpc.remote import request_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.leadership.machine import Leases
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["MissedKeys", "MissedRequest"]

ANSWER_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.05


class MissedRequest(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Asks for the keys of `partitions`, from `start` on, with writes that a store at `applied` may lack."""

    partitions: Mask
    applied: Vector
    leader: int  # its origin
    start: bytes


class _Page(msgspec.Struct, array_like=True, frozen=True):
    keys: list[bytes]
    following: bytes | None
    known: Vector


class MissedKeys:
    """Finds and fetches those keys. `known` bounds the writes that were fetched ahead of their logs."""

    def __init__(
        self, store: Database, leases: Leases, membership: Membership, coordination: Coordination, remote: Remote
    ) -> None:
        self.known: dict[int, int] = {}
        self._store, self._leases, self._membership = store, leases, membership
        self._coordination, self._remote = coordination, remote
        self._fetched = self._fetched_in = 0
        self._wanted = trio.Event()

    def incomplete(self) -> int:
        """The partitions that this node leads and cannot list yet, as a bit mask."""
        behind = self._leases.shown.catching_up
        return behind & ~self._fetched if behind and self._fetched_in == self._tenure() else behind

    def request(self) -> None:
        """Start fetching. It outlasts the listing that needs it, since a replica has to read all its keys."""
        self._wanted.set()

    async def run(self) -> None:
        """Fetch on request, until cancelled."""
        while True:
            await self._wanted.wait()
            if (ring := self._membership.ring) is not None and self.incomplete():
                await self._fetch(ReplicaSets(ring))
                await trio.sleep(RETRY_SECONDS)
            self._wanted = trio.Event()

    def _tenure(self) -> int:
        return self._leases.statistics()["elections_won"]

    async def _fetch(self, sets: ReplicaSets) -> None:
        wanted, tenure = self.incomplete(), self._tenure()
        if tenure != self._fetched_in:
            self._fetched, self._fetched_in, self.known = 0, tenure, {}
        votes = {self._coordination.node: wanted}

        async def fetch_from(node: str, partitions: int) -> None:
            with suppress(msgspec.DecodeError):
                if await self._read_missed(node, partitions):
                    votes[node] = partitions
            self._fetched |= majority(sets.reads, votes, wanted)
            if not wanted & self.incomplete():
                nursery.cancel_scope.cancel()

        self._fetched |= majority(sets.reads, votes, wanted)
        async with trio.open_nursery() as nursery:
            for node in self._coordination.living_neighbours():
                if partitions := wanted & sets.coordinated_by(node):
                    nursery.start_soon(fetch_from, node, partitions)

    async def _read_missed(self, node: str, partitions: int) -> bool:
        """Read every key in which `node` is ahead. Returns False if that failed, or is no longer needed."""
        start = b""
        while partitions & self.incomplete() and self._fetched_in == self._tenure():
            request = MissedRequest(encode_mask(partitions), dict(self._store.applied), self._store.origin, start)
            outcome = await self._remote.ask(node, LISTING, msgspec.msgpack.encode(request), ANSWER_SECONDS)
            if outcome.data is None:
                break
            page = msgspec.msgpack.decode(outcome.data, type=_Page)
            if page.keys:
                self.known = merge(self.known, page.known)
                exists = request_of([b"EXISTS", *page.keys])
                reply = await self._remote.run_here(exists, Level.LOCAL_QUORUM, 2, ANSWER_SECONDS)
                if reply is None or not reply.startswith(b":"):
                    break
            if page.following is None:
                return True
            start = page.following
        return False

    def serve(self, request: MissedRequest) -> bytes:
        """Answer a leader. Raises `Unavailable` unless this node counts toward the partitions' quorums."""
        coordination, count = self._coordination, self._coordination.partitions
        partitions = partitions_in(request.partitions).intersection(range(count))
        if coordination.recovering or coordination.shares(partitions) != {coordination.node: partitions}:
            raise Unavailable("this node is still receiving these partitions", required=1, alive=0)
        applied, known = request.applied, self._leases.known()
        known.pop(request.leader, None)
        after = {origin: applied.get(origin, 0) for origin, at in known.items() if at > applied.get(origin, 0)}
        if not after:
            return msgspec.msgpack.encode(_Page([], None, known))
        found = updated_keys(self._store, after, bitmap_of(partitions, count), count.bit_length() - 1, request.start)
        return msgspec.msgpack.encode(_Page(*found, known))
