"""Requests to every node of a region. A node has links to only some nodes of another region, so one of them relays."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import Unavailable
from everwrite.server.replication.protocol.wire.request_kinds import HOME_BROADCAST
from everwrite.server.requests.rpc.rpc import Hedge, Hedged, Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["DRAIN_END", "LEASES", "MOVES", "USE", "Answers", "Broadcast"]

# The topics: a node's newest moves, home leases, the end of a drain, and each region's use of ordered commands.
MOVES: Final = 1
LEASES: Final = 2
DRAIN_END: Final = 3
USE: Final = 4


class _Envelope(msgspec.Struct, array_like=True, frozen=True):
    topic: int
    payload: bytes
    relayed: bool = False


class Answers(msgspec.Struct, array_like=True, frozen=True):
    """The answers of a region's nodes by name, and the nodes that gave none."""

    by_node: dict[str, bytes]
    silent: list[str] = []


_ANSWERS: Final = msgspec.msgpack.Decoder(Answers)


class Broadcast:
    """Sends and serves idempotent requests. `handlers` answer them by topic, without waiting.

    `regions()` gives the other regions with their reachable nodes.
    `neighbours()` gives the other nodes of this region.
    """

    def __init__(
        self,
        remote: Remote,
        *,
        place: tuple[str, str],
        regions: Callable[[], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
    ) -> None:
        self.region, self.node = place
        self.regions = regions
        self.handlers: dict[int, Callable[[bytes], bytes]] = {}
        self._call = remote.ask
        self._neighbours = neighbours
        remote.servers[HOME_BROADCAST] = self._serve

    def relays(self, region: str) -> Sequence[str]:
        """The nodes through which a region can be asked now."""
        return [self.node] if region == self.region else self.regions().get(region, ())

    async def ask(
        self, region: str, topic: int, payload: bytes, seconds: float, *, one: bool = False
    ) -> Answers | None:
        """Ask all nodes of a region, which may be this one, or only `one`. None if none answers within `seconds`."""
        now, envelope = trio.current_time(), _Envelope(topic, payload, relayed=one)
        request = Request(self._call, HOME_BROADCAST, msgspec.msgpack.encode(envelope), _ANSWERS.decode)
        strategy = Hedged(self.relays(region), [Hedge(now + seconds / 3)])
        return (await call_peers(request, strategy, now + seconds)).first

    async def _serve(self, data: bytes, seconds: float) -> bytes:
        envelope = msgspec.msgpack.decode(data, type=_Envelope)
        if (handler := self.handlers.get(envelope.topic)) is None:
            raise Unavailable(f"{self.node} does not know the topic {envelope.topic}: upgrade it", required=1, alive=0)
        by_node = {self.node: handler(envelope.payload)}
        if envelope.relayed:
            return msgspec.msgpack.encode(Answers(by_node))
        relayed = msgspec.msgpack.encode(replace(envelope, relayed=True))
        request = Request(self._call, HOME_BROADCAST, relayed, _ANSWERS.decode, seconds / 3)
        replies = await call_peers(request, everybody(self._neighbours()))
        for answers in replies.answers.values():
            by_node |= answers.by_node
        return msgspec.msgpack.encode(Answers(by_node, sorted(replies.failures)))
