"""What a running node has to say of its own health, apart from its disk's."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

import trio

from everwrite.api.database import Database
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.control.region_health.catch_up import Agreement, Arrears, Compare
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["LocalEvidence", "arrivals"]


class LocalEvidence:
    """A running node's evidence of its own health, for `HealthAgent`. `compare`: see `Arrears`."""

    def __init__(
        self,
        store: Database,
        replicator: Replicator,
        compare: Compare = lambda: False,
        clock_reasons: Callable[[], list[str]] = list,
    ) -> None:
        self._store = store
        self._replicator = replicator
        self._own_clock_reasons = clock_reasons
        self._arrears = Arrears(store, replicator, compare)
        self._agreement = Agreement(replicator.filling.catching_up, compare)
        # By region, when it was last connected, and by how many seconds and changes this node was behind it then.
        self._behind: dict[str, tuple[float, float, int]] = {}

    @property
    def stores(self) -> bool:
        """Whether the node holds data."""
        return self._replicator.membership.stores

    def commit(self) -> None:
        """Make durable what was written, on any thread. Raises EverwriteError."""
        self._store.commit()

    def replicas(self) -> tuple[int, int, int]:
        """How many nodes with data the region has, how many of them are alive, and how many a quorum needs."""
        figures, ring = self._replicator.region.statistics(), self._replicator.membership.ring
        own = 0 if self.stores else 1
        replicas = figures["region_replicas"] - own
        width = replicas if ring is None else min(ring.replication_factor, len(ring.data_nodes()))
        return replicas, figures["region_alive"] - own, quorum_of(width)

    def reasons(self) -> list[str]:
        """What else is wrong with the node, in words."""
        reasons = []
        if (full := self._store.read_only_because) is not None:
            reasons.append(str(full))
        elif self._store.disk.is_full:
            reasons.append("its disk is full up to the reserve")
        if not self._replicator.region.complete:
            reasons.append("it is catching up with its region")
        return reasons + self.stall_reasons() + self._own_clock_reasons() + self._clock_reasons()

    def stall_reasons(self) -> list[str]:
        """A reason if the region has long failed to commit writes, although it has a quorum."""
        stalled, ring = self._replicator.leases.stalled, self._replicator.membership.ring
        if not stalled or ring is None:
            return []
        return [f"the region cannot commit writes in {stalled.bit_count()} of {ring.partitions} partitions"]

    def cannot_commit(self) -> bool:
        """Whether the region has a quorum, but has long committed no write in any partition. `reasons` says so too."""
        ring = self._replicator.membership.ring
        return ring is not None and self._replicator.leases.stalled.bit_count() == ring.partitions

    def _clock_reasons(self) -> list[str]:
        """Whose clocks differ from the node's, unless most agree with it: then it is for those others to say."""
        peers = self._replicator.peers
        differ = [
            peer
            for peer in peers
            if peer.last_error is not None and peer.last_error[0].endswith("clock_drift") and peer.idle
        ]
        agree = sum(not peer.idle for peer in peers) if differ else 0
        return [f"its clock and that of {peer} differ too much" for peer in differ] if len(differ) > agree else []

    def lag_seconds(self) -> float:
        """How far the node's copy of what others have written is behind, of those whose logs it receives."""
        receivers = [peer.receiver for peer in self._replicator.peers if peer.receiver is not None]
        return max((each.lag_seconds() for each in receivers if each.session.hello is not None), default=0.0)

    def lacks(self) -> tuple[str, ...]:
        """See to it that the node gets all that others had when it met them; where that was written which it lacks."""
        return self._arrears.look(trio.current_time()) if self.stores else ()

    def comparing(self, *, awaited: bool, level: bool) -> bool:
        """Whether the node has yet to compare its data with the others; starts that. See `Agreement.look`."""
        return self.stores and self._agreement.look(trio.current_time(), awaited=awaited, level=level)

    def behind(self) -> dict[str, tuple[float, int]]:
        """By how many seconds and changes the node is behind each other region, by the last word from there.

        What was written there since that word isn't known, but for how long it may have been: that counts as seconds.
        """
        now, links = trio.current_time(), defaultdict[str, list[Receiver]](list)
        for peer in self._replicator.peers:
            if peer.receiver is not None and peer.receiver.session.hello is not None:
                links[peer.region].append(peer.receiver)
        links.pop(self._replicator.identity.region, None)
        self._behind = {region: noted for region, noted in self._behind.items() if self._misses(region)}
        for region, receivers in links.items():
            seconds = max(
                each.lag_seconds() + _silence(each, now - self._replicator.rests.seconds(each)) for each in receivers
            )
            self._behind[region] = now, seconds, sum(each.pending for each in receivers)
        return {region: (seconds + now - at, changes) for region, (at, seconds, changes) in self._behind.items()}

    def _misses(self, region: str) -> bool:
        """Whether nothing of a region comes here that isn't connected, not even by way of a neighbour."""
        ring = self._replicator.membership.ring
        peers = [peer for peer in self._replicator.peers if peer.region == region]
        linked = any(peer.sender is not None or str(peer) in self._replicator.monitor.detours for peer in peers)
        near = ring is not None and len(ring.data_nodes()) > 1 and linked
        return not near and any(peer.dialling is not None or peer.redial_at is not None for peer in peers)

    def traffic(self) -> dict[tuple[str, str], float]:
        """When bytes last arrived from each connected peer, by region and node."""
        return arrivals(self._replicator.peers)

    def unlinked(self) -> set[tuple[str, str]]:
        """The peers that are neither connected nor being dialled, as when another node is their gateway."""
        peers = self._replicator.peers
        return {(peer.region, peer.node) for peer in peers if peer.node and peer.idle and not peer.unreachable}

    def is_quiet(self) -> bool:
        """Whether the node's logs and links have not changed for some seconds."""
        return self._replicator.is_quiet(trio.current_time())

    def has_many_peers(self) -> bool:
        """See `PeerTable.many`."""
        return self._replicator.peers.many

    def rest(self, nodes: Collection[tuple[str, str]], seconds: float, least: float) -> None:
        """See `Rests.allow`."""
        self._replicator.rests.allow(nodes, seconds, least)

    def away(self) -> tuple[str, ...]:
        """The nodes of the region that aren't connected with this one."""
        membership = self._replicator.membership
        return () if membership.ring is None else tuple(sorted(membership.ring.nodes.keys() - membership.heard()))


def arrivals(peers: Iterable[Peer]) -> dict[tuple[str, str], float]:
    """Return when bytes last arrived from each of the peers that is connected, by region and node."""
    found = {}
    for peer in peers:
        sessions = [link.session for link in (peer.receiver, peer.sender) if link is not None]
        if peer.node is not None and (times := [each.read_at for each in sessions if each.hello is not None]):
            found[peer.region, peer.node] = max(times)
    return found


def _silence(receiver: Receiver, now: float) -> float:
    """How long nothing has come, once that is longer than it should be."""
    silent = now - receiver.session.heard_at
    return silent if silent > 2 * receiver.settings.heartbeat_interval else 0.0
