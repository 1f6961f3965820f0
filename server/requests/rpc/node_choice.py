"""Which node of another region is asked about a key, and how long it may take until that is late.

All nodes send what is about one key to the same node: the first one of those that answer for it, as the region's ring
has them, which is also where the region's own nodes send it. So keys are spread over the nodes, and what wants the same
key meets at one of them. While the ring isn't known, rendezvous hashing says as much (Thaler and Ravishankar, 1998).

A node that is *late*, with an answer or without one, comes after the others until it answers in time again. Whether it
does is found out by one request at a time: what was sent to it may be neither done nor refused.

How long something large takes depends on the link, and says nothing of the node: that is never late. To ask another
node, too, would only send it once more over the same link.

Sans-I/O. Nodes are named `region/node`, times are seconds.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.server.replication.protocol.failure_detector import SILENT_SECONDS
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH, HOME, REGION, SERIAL
from everwrite.server.replication.replicator.replica_reads import AnswerTimes

if TYPE_CHECKING:
    from everwrite.server.common.placement.ring import Ring

__all__ = ["TIMED", "NodeChoice"]

# Whose answers take about as long each time. Nodes are asked for their health whatever clients do.
TIMED: Final = frozenset((REGION, SERIAL, HOME, HEALTH))
# Late is what takes so many times as long as 95 of 100 answers of the region's fastest node do, and at least this.
LATE_FACTOR: Final = 3
LATE_SECONDS_MIN: Final = 0.1
# Late as long as no node of the region has given enough answers to tell.
LATE_SECONDS_AT_FIRST: Final = 1.0
ANSWERS_MIN: Final = 10
# Until a late node is tried again, by one request.
AGAIN_SECONDS: Final = 5.0
# A request or an answer above this is large.
LARGE_BYTES: Final = 64 << 10


class NodeChoice:
    """Ranks a region's nodes for a key. `rings` gives the known rings by region, and `placement` the placement rule."""

    def __init__(
        self, rings: Callable[[], Mapping[str, Ring]], placement: Callable[[], PlacementRule] = lambda: WHOLE_KEY
    ) -> None:
        self._placement = placement
        self._rings = rings
        # By region and kind of request, how long each node took.
        self._times: defaultdict[tuple[str, int], defaultdict[str, AnswerTimes]] = defaultdict(
            lambda: defaultdict(AnswerTimes)
        )
        # By region, when each of its nodes has answered last.
        self._heard: defaultdict[str, dict[str, float]] = defaultdict(dict)
        # Of nodes that are late, from when on one request may try them.
        self._late: dict[str, float] = {}
        # How many answers of each node have come in part.
        self._sending = Counter[str]()

    def in_order(self, now: float, nodes: Sequence[str], key: bytes) -> list[str]:
        """These nodes of one region, in the order in which they are asked about a key; the caller asks the first."""
        ranked = self._ranked(nodes, key)
        late = [node for node in ranked if node in self._late]
        if not late or len(late) == len(ranked):
            return ranked
        if self._late.get(ranked[0], now + 1) <= now:
            self._late[ranked[0]] = now + AGAIN_SECONDS
            return ranked
        return [node for node in ranked if node not in self._late] + late

    def _ranked(self, nodes: Sequence[str], key: bytes) -> list[str]:
        if len(nodes) < 2:
            return list(nodes)
        region = nodes[0].rpartition("/")[0]
        ring = self._rings().get(region)
        names = () if ring is None else ring.coordinators(self._placement().partition_of(key, ring.bits))
        able = [f"{region}/{name}" for name in names]
        first = [node for node in able if node in nodes]
        rest = (node for node in nodes if node not in first)
        return first + sorted(rest, key=lambda node: hashlib.blake2b(key, key=node.encode()[-64:]).digest())

    def late_after(self, node: str, kind: int, size: int = 0) -> float:
        """How long a node may take to answer a request of a kind and size until that is late; infinite: it never is."""
        if size > LARGE_BYTES:
            return math.inf
        region = node.rpartition("/")[0]
        heard = self._heard[region]
        # The times of a node that is gone never change, while the others have more to do without it.
        since = max(heard.values(), default=0.0) - SILENT_SECONDS
        times = (each for name, each in self._times[region, kind].items() if heard[name] >= since)
        usual = min((each.percentile_95() for each in times if len(each) >= ANSWERS_MIN), default=None)
        return LATE_SECONDS_AT_FIRST if usual is None else max(LATE_SECONDS_MIN, LATE_FACTOR * usual)

    def answered(self, now: float, node: str, kind: int, seconds: float, size: int = 0) -> None:
        """A node has answered a request after so many seconds; `size` is that of the larger one of the two."""
        self._heard[node.rpartition("/")[0]][node] = now
        if size > LARGE_BYTES:
            # Only what it was sent since it was late last shows that it does again what counts.
            if self._late.get(node, math.inf) <= now - seconds + AGAIN_SECONDS:
                del self._late[node]
            return
        if seconds > LATE_SECONDS_MIN and seconds > self.late_after(node, kind, size):
            self.late(now, node)
        elif kind != HEALTH:
            # Who is well in general may still be slow at what counts: its disk may be.
            self._late.pop(node, None)
        self._times[node.rpartition("/")[0], kind][node].note(seconds)

    def late(self, now: float, node: str) -> None:
        """A node hasn't answered in time."""
        self._late[node] = now + AGAIN_SECONDS

    def sends(self, node: str) -> None:
        """The first part of an answer has come from a node, and more is to come."""
        self._sending[node] += 1

    def sent(self, node: str) -> None:
        """An answer of which a part had come is over, whole or not."""
        self._sending[node] -= 1

    def is_sending(self, node: str) -> bool:
        """Whether a part of some answer of a node has come, and more is to come."""
        return self._sending[node] > 0
