"""DBSIZE of a sharded region in constant time: the sum of all nodes' key counts, divided by the number of replicas.

That holds while every data node answers, stores exactly its partitions, and has applied every acknowledged write.
Writes that run meanwhile may have reached only some replicas, so the quotient is rounded. A shard of Redis Cluster is
counted in the same way if its nodes store nothing else, as those of a replica group do.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ProtocolError, Unavailable, translating
from everwrite.server.commands.resp.decoding import decode
from everwrite.server.replication.protocol.wire.messages import Vector
from everwrite.server.replication.protocol.wire.request_kinds import KEY_COUNT, POSITIONS
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.rpc.rpc import Quorum, Request, Threshold, call_peers

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.rpc.rpc import Call
    from everwrite.server.requests.scatter.fresh_listings import FreshListings

__all__ = ["KeyCounts"]

# If the counts take longer, a replica is stalled or lagging, and the leaders scan instead.
COUNT_SECONDS: Final = 0.5
_VECTOR: Final[msgspec.msgpack.Decoder[Vector]] = msgspec.msgpack.Decoder(Vector)
_NUMBER: Final = msgspec.msgpack.Decoder(int)

T = TypeVar("T")


class _Count(msgspec.Struct, array_like=True, frozen=True):
    epoch: int
    database: Annotated[int, msgspec.Meta(ge=0, lt=DATABASES)]
    positions: Vector


class KeyCounts:
    """Asks for and serves counts. `is_settled(epoch)`: whether this node stores exactly its partitions of that ring."""

    def __init__(
        self,
        membership: Membership,
        listings: FreshListings,
        arrivals: Arrivals,
        call: Call,
        is_settled: Callable[[int], bool],
    ) -> None:
        self._membership, self._listings, self._arrivals = membership, listings, arrivals
        self._call, self._is_settled = call, is_settled

    async def total(self, database: int, partitions: frozenset[int] | None = None) -> int | None:
        """The number of a global database's keys in `partitions` (None: all); None if the counts do not give it now."""
        ring = self._membership.ring
        if ring is None or ring.target is not None:
            return None
        nodes, replicas = ring.data_nodes(), {len(each.current) for each in ring.assignments}
        if partitions is not None:
            nodes = tuple(node for node in nodes if ring.holdings(node) & partitions)
            if not all(ring.holdings(node) <= partitions for node in nodes):
                return None
        with trio.move_on_after(COUNT_SECONDS):
            positions = await self._ask_all(nodes, POSITIONS, ring.region.encode(), _VECTOR.decode)
            if positions and len(replicas) == 1:
                payload = msgspec.msgpack.encode(_Count(ring.epoch, database, merge(*positions)))
                if counts := await self._ask_all(nodes, KEY_COUNT, payload, _NUMBER.decode):
                    return round(sum(counts) / replicas.pop())
        return None

    async def _ask_all(self, nodes: Sequence[str], kind: int, payload: bytes, decode: Callable[[bytes], T]) -> list[T]:
        """The answers of all `nodes`, this one included; none as soon as one fails."""
        request = Request(self._call, kind, payload, decode, COUNT_SECONDS)
        answers = (await call_peers(request, Quorum(lambda: [Threshold(nodes, len(nodes))]))).answers
        return list(answers.values()) if len(answers) == len(nodes) else []

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Answer a KEY_COUNT request. Raises `ProtocolError` for a malformed one, or `Unavailable`."""
        with translating(msgspec.DecodeError, ProtocolError, "malformed key count request: "):
            request = msgspec.msgpack.decode(payload, type=_Count)
        if self._is_settled(request.epoch) and not await self._listings.must_wait(request.database):
            await self._arrivals.reach(request.positions)
            text, flags = request_in(request.database, [b"DBSIZE"])
            reply = await self._listings.list_here(text, 2, seconds, flags)
            if reply and reply.startswith(b":") and self._is_settled(request.epoch):
                return msgspec.msgpack.encode(decode(reply))
        raise Unavailable("this node does not store exactly its partitions now", required=1, alive=0)
