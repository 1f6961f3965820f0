"""Tracks which node cluster clients are given for each partition, and tells the frontend where to redirect them."""

from collections import Counter
from typing import TYPE_CHECKING

import trio

from everwrite.server.services.discovery.locator import ELECTION_SECONDS
from everwrite.server.services.discovery.shards import Shard, primaries_by_node, shards_of

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.leadership import ReactorLeaders
    from everwrite.server.requests.reactor.redirects import Redirects
    from everwrite.server.services.discovery.groups import Member
    from everwrite.server.services.discovery.locator import Locator

__all__ = ["SlotMap"]


class SlotMap:
    """The shards of this node's region.

    It is `active` in a region that has leaders and places keys by slot, if the nodes' cluster addresses tell them
    apart. That includes an unsharded region, so that its clients are redirected once it grows. Otherwise clients are
    shown one shard on the Redis ports, and are never redirected.
    """

    def __init__(
        self, membership: Membership, leadership: ReactorLeaders, locator: Locator, redirects: Redirects
    ) -> None:
        self._membership, self._leadership, self._locator, self._redirects = membership, leadership, locator, redirects
        self._node = membership.identity.node
        self._seen: object = None
        self._members: dict[str, Member] = {}
        self._owners: list[str] = []
        self._vacant = 0
        self._lost_at = 0.0
        locator.watchers.append(self._update)

    @property
    def active(self) -> bool:
        """Whether clients are shown one shard per leader."""
        return bool(self._owners)

    @property
    def vacant(self) -> float:
        """The fraction of the slots that have no leader. They are shown at their last one."""
        return self._vacant / len(self._owners) if self._owners else 0.0

    def election_deadline(self) -> float:
        """The trio time until which queries wait for missing leaders; 0 if none is missing."""
        return self._lost_at + ELECTION_SECONDS if self._vacant else 0.0

    def shards(self, host: str) -> list[Shard]:
        """The shards while it is `active`, for a client that has reached this node at `host`."""
        ring = self._membership.ring
        assert ring is not None
        members = {node: member.at(host) for node, member in self._members.items()}
        # The start of a tenure is a hybrid timestamp. Its milliseconds fit into a double.
        epochs = {node: start >> 16 for node, _, start in self._leadership.shown.tenures}
        return shards_of(ring, self._owners, members, epochs)

    def scope(self, client: Client) -> frozenset[int] | None:
        """The partitions whose keys a client lists or flushes at this node: those of its shard. None: all."""
        if not client.clustered:
            return None
        self._locator.update()
        if not self._owners or (ring := self._membership.ring) is None or not ring.sharded:
            return None
        primary = primaries_by_node(ring, self._owners).get(self._node, self._owners[0])
        return frozenset(partition for partition, owner in enumerate(self._owners) if owner == primary)

    def _update(self) -> None:
        ring, shown = self._membership.ring, self._leadership.shown
        several = ring is not None and len(ring.data_nodes()) > 1
        by_slot = several and shown.leased and self._membership.placement.slots
        members = self._locator.members_on("cluster", self._membership.identity.region) if by_slot else {}
        addresses = Counter(member.address for member in members.values())
        members = {node: member for node, member in members.items() if addresses[member.address] == 1}
        # A node that forwards to a leader that this one cannot reach stands in for it.
        leaders = (*shown.relays, *shown.leaders, (self._node, shown.valid))
        if (seen := (ring and ring.epoch, members, leaders, self._locator.stranded)) == self._seen:
            return
        self._seen, self._members = seen, members
        if ring is None or not members:
            self._owners, self._vacant = [], 0
            self._redirects.assign([])
            return
        led = [
            next((node for node, mask in reversed(leaders) if mask >> partition & 1 and node in members), "")
            for partition in range(ring.partitions)
        ]
        if led.count("") > self._vacant:
            self._lost_at = trio.current_time()
        self._vacant = led.count("")
        self._owners = [
            next(node for node in (leader, last, *sorted(ring.read_set(partition)), *members) if node in members)
            for partition, (leader, last) in enumerate(zip(led, self._owners or led, strict=True))
        ]
        if self._locator.stranded:
            # Any leader is on the other side, where each replica can name it.
            absent = {node for node, member in members.items() if not member.alive}
            led = [node or min(absent.intersection(ring.read_set(at)), default="") for at, node in enumerate(led)]
        addressed = [members[node].address if node not in ("", self._node) else "" for node in led]
        self._redirects.assign(addressed, self._locator.stranded)
