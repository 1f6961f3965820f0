"""Optional protocol features, and which of them a region may use. Sans-I/O.

Each node advertises its features in its `Hello`. A feature is *active* once every data node of the region has
advertised it, and stays so, also across restarts and while nodes are down, until one connects without it. Nodes
pass on what they have heard, so that they agree also while some of them cannot reach each other.
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Callable, Mapping

import msgspec

from everwrite.server.peers.effects import Effect, Log, SendFrame
from everwrite.server.peers.membership import Link, Membership
from everwrite.server.peers.messages import FeatureNews, Hello, Message
from everwrite.server.placement.file import RingStorage

__all__ = ["Feature", "Features"]


class Feature(enum.IntFlag):
    """The bits of `Hello.features`."""

    LEASES = 1


class Features:
    """The features of this node's region. `storage` keeps the active ones; without it the node advertises none."""

    def __init__(
        self,
        membership: Membership,
        storage: RingStorage | None,
        links: Mapping[int, Link],
        emit: Callable[[Effect], None],
    ) -> None:
        self.own = int(~Feature(0)) if storage is not None else 0
        self._membership, self._storage, self._links, self._emit = membership, storage, links, emit
        saved = storage.load() if storage is not None else None
        self._active = self.own & msgspec.msgpack.decode(saved, type=int) if saved is not None else 0
        self._activated_at: dict[Feature, float] = {}
        # By node, the wall clock time and the features of its newest hello.
        self._advertised: dict[str, tuple[int, int]] = {}

    def is_active(self, feature: Feature) -> bool:
        """Whether the region may use `feature`."""
        return bool(self._active & feature.value)

    def active_for(self, now: float, feature: Feature) -> float:
        """Seconds since an active `feature` was activated; infinite if that was before this process started."""
        return now - self._activated_at.get(feature, -math.inf)

    def greeted(self, now: float, link: Link, hello: Hello) -> None:
        """Take the features in an accepted hello, and tell the peer the active ones. Raises what `update` raises."""
        if hello.region == self._membership.identity.region:
            # The node's clock may have been set back.
            at = max(hello.now_ms, self._advertised.get(hello.node, (0, 0))[0] + 1)
            self._learn(now, link, {hello.node: (at, hello.features)}, vouched=0, tell=True)

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Take a `FeatureNews`; returns False for any other message."""
        if not isinstance(message, FeatureNews):
            return False
        hello = link.session.hello
        if hello is not None and hello.region == self._membership.identity.region:
            ours = self._advertised
            outdated = any(
                node in ours and ours[node][0] > at and ours[node][1] != features
                for node, (at, features) in message.advertised.items()
            )
            self._learn(now, link, message.advertised, vouched=message.active, tell=outdated)
        return True

    def _learn(
        self, now: float, link: Link, advertised: Mapping[str, tuple[int, int]], *, vouched: int, tell: bool
    ) -> None:
        """Keep the newer advertisements. Tell all peers of a change, or else, with `tell`, the one on `link`."""
        changed = False
        for node, entry in advertised.items():
            before = self._advertised.get(node)
            if node != self._membership.identity.node and (before is None or entry > before):
                self._advertised[node] = entry
                changed |= before is None or entry[1] != before[1]
        if not self.update(now, vouched=vouched):
            for each in self._links.values() if changed else [link] if tell else ():
                self._tell(each)

    def update(self, now: float, *, vouched: int = 0) -> bool:
        """Recompute the active features; returns whether they have changed. Raises what saving them raises.

        `vouched`: features that are active at a peer, which has heard from members that this node has not.
        """
        ring = self._membership.ring
        if self._storage is None or (ring is not None and len(ring.nodes) == 1):
            return False
        assumed = self._active | vouched
        active = self.own if ring is not None else self.own & assumed
        for node in ring.data_nodes() if ring is not None else ():
            if node != self._membership.identity.node:
                active &= self._advertised.get(node, (0, assumed))[1]
        if active == self._active:
            return False
        self._storage.save(msgspec.msgpack.encode(active))
        self._activated_at.update(dict.fromkeys(Feature(active & ~self._active), now))
        self._active = active
        names = ", ".join(str(feature.name).lower() for feature in Feature(active)) or "none"
        self._emit(Log(logging.INFO, "features", f"features that all data nodes of the region have: {names}"))
        for link in self._links.values():
            self._tell(link)
        return True

    def _tell(self, link: Link) -> None:
        session, hello = link.session, link.session.hello
        if self.own and hello is not None and hello.features and hello.region == self._membership.identity.region:
            news = FeatureNews(self._active, self._advertised)
            self._emit(SendFrame(session.connection, session.encode(news), urgent=True))
