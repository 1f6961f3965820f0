"""What other regions had of this region's logs when this node started.

Only committed writes leave a region. If all replicas were rolled back to snapshots, another region can be the only
holder of some, and a seal at the replicas' own positions would void them. So the seal waits until they are back.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from everwrite.crdt.clock import merge
from everwrite.server.replication.leadership.takeover import PositionReport
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.wire.messages import Hello, Tenure

__all__ = ["ExportedLogs", "may_be_rolled_back"]

# Enough for a handshake between continents.
HELLO_SECONDS: Final = 1.5
# How long a seal waits for a log that makes no progress. That of a dead node is relayed once it has stalled for 5 s.
PATIENCE_SECONDS: Final = 7.0


def may_be_rolled_back(tenures: Iterable[Tenure], reports: Collection[PositionReport]) -> bool:
    """Whether all reporting replicas may have forgotten writes of one of these tenures.

    A replica has forgotten none if it has the leader's log beyond its own start, as in a failover or a rolling restart.
    """
    return any(all(each.durable.get(tenure.origin, 0) <= each.started for each in reports) for tenure in tenures)


class ExportedLogs:
    """The positions for which a seal waits, and for how long."""

    def __init__(self) -> None:
        # By origin, the highest position in the first `Hello` of any remote node. Later ones do not count: in an
        # ordinary failover they can be ahead by unordered writes, which no seal voids.
        self.positions: dict[int, int] = {}
        self._greeted: set[tuple[str, str]] = set()
        self._cuts: Mapping[int, int] = {}  # the last argument of `note_wait`
        self._give_up_at = self._hellos_until = math.inf

    def start(self, now: float) -> None:
        """The node begins to dial its peers."""
        self._hellos_until = now + HELLO_SECONDS

    def awaits_hello(self, now: float, remote_peers: Iterable[Peer]) -> bool:
        """Whether a region may be about to give its first positions."""
        heard = {region for region, _ in self._greeted}
        return now < self._hellos_until and any(not (peer.region in heard or peer.errors) for peer in remote_peers)

    def note_hello(self, hello: Hello) -> None:
        """Take the positions of a node in another region."""
        if (hello.region, hello.node) not in self._greeted:
            self._greeted.add((hello.region, hello.node))
            self.positions = merge(self.positions, hello.applied)

    def note_wait(self, now: float, cuts: Mapping[int, int], *, resyncing: bool) -> None:
        """A seal waits, with these cuts by origin. Forgets their `positions` once nothing has arrived for too long."""
        if cuts != self._cuts or resyncing:
            self._cuts, self._give_up_at = cuts, now + PATIENCE_SECONDS
        elif now >= self._give_up_at:
            self.positions = {origin: at for origin, at in self.positions.items() if origin not in cuts}
