"""Optional protocol features, and which of them a region may use. Sans-I/O.

Each node advertises its features in its `Hello`. A feature is *active* once every data node of the region has
advertised it, and stays so, also across restarts and while nodes are down, until one connects without it. Nodes
pass on what they have heard, so that they agree also while some of them cannot reach each other.

A *cluster-wide* feature changes what is stored, so it needs the data nodes of all regions. A new cluster, whose nodes
have not met one from an earlier release, uses `REDIS_TYPES` without waiting for regions that have yet to start.
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from everwrite.replica.ordered_writes import has_ledger
from everwrite.server.common.placement.file import RingStorage
from everwrite.server.replication.protocol.effects import Effect, Log, SendFrame
from everwrite.server.replication.protocol.membership import Link, Membership
from everwrite.server.replication.protocol.messages import FeatureNews, Hello, Message

__all__ = ["Feature", "Features", "was_active"]


class Feature(enum.IntFlag):
    """The bits of `Hello.features`."""

    LEASES = 1
    REDIS_TYPES = 2  # streams, float increments, field TTLs and databases
    PUBSUB = 4
    BACKFILL = 8
    SEALS = 16
    BUSY_SIGNALS = 32
    STRING_EDITS = 64  # changes that hold only the edited parts of a string
    REPLACEMENTS = 128  # records that give concurrent replacements of a key one winner
    HOME_SEALS = 256  # generations of global databases
    JSON = 512
    REGIONAL_PREFIXES = 1 << 18
    FENCES = 1 << 16  # a former owner's late writes are held back and overridden
    REPLICA_GROUPS = 2048  # rings whose nodes form groups
    DATABASE_ACLS = 1 << 27  # users that are limited to databases
    REFETCH = 8192  # key ranges for the repair of damaged tables
    MERGE_RULES = 1 << 20  # winning deletes, bit writes, and conditions of scores and TTLs
    RESIDENCY = 1 << 24  # rules that keep keys in some regions
    REMOTE_USE = 1 << 22  # reports of the keys that clients use; subscriber counts through hubs
    SYSTEM_ENTRIES = 1 << 25  # a survey can fetch the system entries of retired stores


CLUSTER_WIDE: Final = int(
    Feature.REDIS_TYPES
    | Feature.STRING_EDITS
    | Feature.REPLACEMENTS
    | Feature.HOME_SEALS
    | Feature.REGIONAL_PREFIXES
    | Feature.DATABASE_ACLS
    | Feature.JSON
    | Feature.MERGE_RULES
    | Feature.REFETCH
    | Feature.RESIDENCY
)
# What every release that marks a cluster as new has. The mark outlives an upgrade, so it cannot vouch for more.
_OF_NEW_CLUSTER: Final = int(Feature.REDIS_TYPES)
# Beside the active features, in the file and in `FeatureNews`.
_NEW_CLUSTER: Final = 1 << 31
GATHER_SECONDS: Final = 5.0

# By region and node, the wall clock time and the features of its newest hello.
_Advertisements = Mapping[tuple[str, str], tuple[int, int]]


def was_active(storage: RingStorage, feature: Feature) -> bool:
    """Whether `feature` was active when the node last ran. Raises what loading `storage` raises."""
    saved = storage.load()
    return saved is not None and bool(msgspec.msgpack.decode(saved, type=int) & feature)


class Features:
    """The features of this node's region. `storage` keeps the active ones; without it the node advertises none.

    `new_node`: no node has run on this store before.
    """

    def __init__(
        self,
        membership: Membership,
        storage: RingStorage | None,
        links: Mapping[int, Link],
        emit: Callable[[Effect], None],
        *,
        new_node: bool = False,
    ) -> None:
        self.own = sum(Feature) if storage is not None else 0
        self._membership, self._storage, self._links, self._emit = membership, storage, links, emit
        saved = storage.load() if storage is not None else None
        self._saved = msgspec.msgpack.decode(saved, type=int) if saved is not None else 0
        self._active = self.own & self._saved
        if saved is None and (database := membership.database) is not None and has_ledger(database):
            # The file was lost. Without seals, the node would take its uncommitted writes for committed.
            self._active = self.own & int(Feature.LEASES | Feature.SEALS)
        self._new_cluster = bool(self._saved & _NEW_CLUSTER) if saved is not None else new_node
        self._activated_at: dict[Feature, float] = {}
        self._advertised: dict[tuple[str, str], tuple[int, int]] = {}
        self._tell_at = math.inf
        self._watcher: Callable[[int, bool], None] | None = None
        membership.knows_groups = lambda ring: not self.lacking(Feature.REPLICA_GROUPS, ring.region, ring.nodes)

    def is_active(self, feature: Feature) -> bool:
        """Whether the region may use `feature`."""
        return bool(self.usable & feature.value)

    @property
    def usable(self) -> int:
        """The bits of the features that the region may use."""
        return self._active | (self.own & _OF_NEW_CLUSTER if self._new_cluster else 0)

    def active_for(self, now: float, feature: Feature) -> float:
        """Seconds since an active `feature` was activated; infinite if that was before this process started."""
        return now - self._activated_at.get(feature, -math.inf)

    def lacking(self, feature: Feature, region: str, nodes: Iterable[str]) -> list[str]:
        """Those of a region's `nodes` that have advertised features without this one, sorted.

        While the feature is not active, so do the data nodes of this region that have advertised nothing.
        """
        own, ring = self._membership.identity, self._membership.ring
        doubted = ring.data_nodes() if region == own.region and ring is not None and not self.is_active(feature) else ()
        return sorted(
            node
            for node in set(nodes)
            if (region, node) != (own.region, own.node)
            and not self._advertised.get((region, node), (0, 0 if node in doubted else feature))[1] & feature
        )

    def watch(self, watcher: Callable[[int, bool], None]) -> None:
        """Call `watcher` with `usable` and whether there are other regions, now and after each `update`."""
        self._watcher = watcher
        self._notify()

    def greeted(self, now: float, link: Link, hello: Hello) -> None:
        """Take the features in an accepted hello, and tell the peer the active ones. Raises what `update` raises."""
        # The node's clock may have been set back.
        at = max(hello.now_ms, self._advertised.get((hello.region, hello.node), (0, 0))[0] + 1)
        self._learn(now, link, {(hello.region, hello.node): (at, hello.features)}, vouched=0, tell=True)

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Take a `FeatureNews`; returns False for any other message."""
        if not isinstance(message, FeatureNews):
            return False
        if (hello := link.session.hello) is not None:
            regions = {**message.elsewhere, hello.region: message.advertised}
            theirs = {(region, node): entry for region, nodes in regions.items() for node, entry in nodes.items()}
            ours = self._advertised
            outdated = any(
                node in ours and ours[node][0] > at and ours[node][1] != features
                for node, (at, features) in theirs.items()
            )
            if not message.active & (_NEW_CLUSTER | _OF_NEW_CLUSTER):
                self._new_cluster = False  # the peer was upgraded, and is still waiting for others
            shared = self.own if hello.region == self._membership.identity.region else CLUSTER_WIDE
            self._learn(now, link, theirs, vouched=message.active & shared, tell=outdated)
        return True

    def _learn(self, now: float, link: Link, advertised: _Advertisements, *, vouched: int, tell: bool) -> None:
        """Keep the newer advertisements. Tell all peers of a change, or else, with `tell`, the one on `link`."""
        own = self._membership.identity
        changed = urgent = False
        for node, entry in advertised.items():
            before = self._advertised.get(node)
            if node != (own.region, own.node) and (before is None or entry > before):
                self._advertised[node] = entry
                changed |= before is None or entry[1] != before[1]
                urgent |= entry[1] != (self.own if before is None else before[1])
        if changed and not urgent and self._membership.peers.many:
            # One message per link for each node that appears would be cubic in the size of the cluster.
            changed, self._tell_at = False, min(self._tell_at, now + GATHER_SECONDS)
        if not self.update(now, vouched=vouched):
            for each in self._links.values() if changed else [link] if tell else ():
                self._tell(each)

    def tick(self, now: float) -> None:
        """Pass on the advertisements that have been gathered."""
        if now >= self._tell_at:
            self._tell_at = math.inf
            for link in self._links.values():
                self._tell(link)

    def update(self, now: float, *, vouched: int = 0) -> bool:
        """Recompute the active features; returns whether they have changed. Raises what saving them raises.

        `vouched`: features that are active at a peer, which has heard from members that this node has not.
        """
        if self._storage is None:
            return False
        region, ring = self._membership.identity.region, self._membership.ring
        assumed = self._active | vouched
        regional = self._active if ring is not None and len(ring.nodes) == 1 else self._shared_by(region, assumed)
        everywhere = self.own
        for each in self._regions():
            everywhere &= self._shared_by(each, assumed)
            if _OF_NEW_CLUSTER & ~self._shared_by(each, _OF_NEW_CLUSTER):
                self._new_cluster = False
        before, active = self._active, regional & ~CLUSTER_WIDE | everywhere & CLUSTER_WIDE
        state = active | (_NEW_CLUSTER if self._new_cluster else 0)
        changed = state != self._saved
        if changed:
            self._storage.save(msgspec.msgpack.encode(state))
            self._saved, self._active = state, active
            self._activated_at.update(dict.fromkeys(Feature(active & ~before), now))
            for link in self._links.values():
                self._tell(link)
        if active != before and len(self._membership.peers):
            names = ", ".join(str(feature.name).lower() for feature in Feature(active)) or "none"
            self._emit(Log(logging.INFO, "features", f"features that all data nodes have: {names}"))
        self._notify()
        return changed

    def _regions(self) -> set[str]:
        membership = self._membership
        configured = {peer.region for peer in membership.peers} - membership.left_out
        return {membership.identity.region, *membership.rings(), *configured}

    def _shared_by(self, region: str, assumed: int) -> int:
        """The features of all data nodes of a region, with `assumed` for those that have not advertised any."""
        own, ring = self._membership.identity, self._membership.ring_of(region)
        shared = self.own if ring is not None else self.own & assumed
        for node in ring.data_nodes() if ring is not None else ():
            if (region, node) != (own.region, own.node):
                shared &= self._advertised.get((region, node), (0, assumed))[1]
        return shared

    def _notify(self) -> None:
        if self._watcher is not None and self._storage is not None:
            self._watcher(self.usable, len(self._regions()) > 1)

    def _tell(self, link: Link) -> None:
        session, hello, own = link.session, link.session.hello, self._membership.identity.region
        if self.own and hello is not None and hello.features & (self.own if hello.region == own else CLUSTER_WIDE):
            regions: dict[str, dict[str, tuple[int, int]]] = {}
            for (region, node), entry in self._advertised.items():
                regions.setdefault(region, {})[node] = entry
            state = self._active | (_NEW_CLUSTER if self._new_cluster else 0)
            news = FeatureNews(state, regions.pop(own, {}), regions)
            self._emit(SendFrame(session.connection, session.encode(news), urgent=True))
