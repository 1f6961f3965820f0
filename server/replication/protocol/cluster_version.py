"""The cluster version: the release whose formats and messages all nodes may use. Sans-I/O.

Invariants:
- The version only rises, and an established one only through `finalize` at some node.
- It is at least `PREVIOUS_RELEASE`. An older directory counts as raised to that, but its file changes only once the
  node has met its cluster: a node that was upgraded too early can then rejoin it on the previous release.
- A later version is on disk before it is used or sent, and precedes on every link whatever is written under it.
- Every connected peer runs a release that supports this node's version.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Final

from everwrite.errors import PeerError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE, Release
from everwrite.server.replication.protocol.effects import Effect, Log, SendFrame
from everwrite.server.replication.protocol.ring.membership import Link, Membership
from everwrite.server.replication.protocol.version_file import load_version, save_version
from everwrite.server.replication.protocol.wire.messages import Basis, Hello, Version, VersionNews

__all__ = ["ClusterVersion"]

REFUSAL_CAUSE: Final = "release"
_JOINING: Final = (
    "If new nodes have founded a cluster by mistake, start them with empty directories, join_cluster and a peer in "
    "another region"
)


class ClusterVersion:
    """This node's view of the cluster version.

    Args:
        storage: Keeps the version. Without it, the node starts finalized.
        close: Ends a link, given the time, a cause and a message.
        is_new: Whether no node has ever run on this store's data.
        joins: Whether the node was told that its cluster exists already.

    Methods raise what saving to `storage` raises, and then leave the version unchanged.
    """

    def __init__(
        self,
        membership: Membership,
        storage: RingFile | None,
        links: Mapping[int, Link],
        emit: Callable[[Effect], None],
        close: Callable[[float, Link, str, str], None],
        *,
        is_new: bool,
        joins: bool,
    ) -> None:
        self._membership, self._storage, self._links, self._emit, self._close = membership, storage, links, emit, close
        self._joins = joins
        self._waiting: list[tuple[Release, Callable[[], None]]] = []
        self.watchers: list[Callable[[], None]] = []  # called after each change of `current`
        stored = load_version(storage) if storage is not None else Version(RELEASE, Basis.ESTABLISHED)
        if is_new:  # it may be joining a cluster of either version
            default = Version(PREVIOUS_RELEASE, Basis.NEW)
        else:
            default = Version(PREVIOUS_RELEASE, Basis.ASSUMED, has_old_sketches=True)
        self.current = stored or default
        self._initial = self.current
        self._is_saved = False

    def once_at(self, release: Release, enable: Callable[[], None]) -> None:
        """Call `enable` as soon as the formats of `release` may be written, which may be now."""
        if self.current.release >= release:
            enable()
        else:
            self._waiting.append((release, enable))

    def may_begin(self, release: Release) -> bool:
        """Whether `release` applies, or this is a new cluster in which only nodes of it have met so far."""
        is_new = self.current.basis is Basis.NEW and not self._joins
        return self.current.release >= release or (is_new and min([RELEASE, *self._peer_releases()]) >= release)

    def finalize(self, now: float) -> None:
        """Raise the version of all nodes to this release. The caller has checked that they run it."""
        self._advance(now, Version(RELEASE, Basis.FINALIZED, self.current.has_old_sketches))

    def review(self, now: float) -> None:
        """Follow the rings and links. Call it before the node's first write, and after each change of them."""
        if not self._is_saved and (self.current.basis is Basis.NEW or self._has_met_cluster()):
            self._save(self.current)
            self._is_saved = True
        if self.current.basis is Basis.NEW and self._is_cluster_new():
            self._advance(now, Version(min([RELEASE, *self._peer_releases()]), Basis.ESTABLISHED))
        elif self.current.basis is Basis.ASSUMED and self._has_met_cluster():
            self._advance(now, Version(self.current.release, Basis.ESTABLISHED, self.current.has_old_sketches))

    def check(self, now: float, link: Link, hello: Hello) -> None:
        """Adopt the version in a hello. Raises `PeerError` if the peer cannot be in one cluster with this node."""
        if refusal := self._release_refusal(link.session.who, hello.release):
            raise PeerError(refusal, cause=REFUSAL_CAUSE)
        if hello.version is None:
            raise PeerError(f"{link.session.who} has sent no cluster version", cause=REFUSAL_CAUSE)
        self._learn(now, link, hello.version)

    def greeted(self, link: Link) -> None:
        """Send a peer what this node's hello may have lacked."""
        if self.current != self._initial:
            self._announce(link)

    def handle(self, now: float, link: Link, message: VersionNews) -> None:
        """Take a peer's news. Raises `PeerError` as `check` does."""
        self._learn(now, link, message.version)

    def _peer_releases(self) -> list[Release]:
        hellos = [link.session.hello for link in self._links.values()]
        return [hello.release for hello in hellos if hello is not None and hello.release is not None]

    def _is_cluster_new(self) -> bool:
        """Whether this node has met its region and heard from all others. A version would have preceded their rings."""
        membership = self._membership
        return not self._joins and membership.regions() <= membership.rings().keys() and self._has_met_region()

    def _has_met_cluster(self) -> bool:
        """Whether this node is connected to its whole region, and to a node of each other one."""
        linked = {link.session.hello.region for link in self._links.values() if link.session.hello is not None}
        return self._has_met_region() and self._membership.regions() <= {*linked, self._membership.identity.region}

    def _has_met_region(self) -> bool:
        ring = self._membership.ring
        return ring is not None and self._membership.heard().issuperset(ring.data_nodes())

    def _release_refusal(self, who: str, release: Release | None) -> str:
        if release is None or release < PREVIOUS_RELEASE:
            return (
                f"{who} runs a release before {PREVIOUS_RELEASE}, which cannot run beside {RELEASE}. Upgrade one "
                f"release at a time: first run {PREVIOUS_RELEASE} on every node, and finalize it. Or stop all nodes, "
                f"and then start them on {RELEASE}"
            )
        if release < self.current.release:
            return (
                f"{who} runs release {release}, but {self._membership.identity} is finalized at cluster version "
                f"{self.current.release}: start the peer on {self.current.release}. {_JOINING}"
            )
        return ""

    def _learn(self, now: float, link: Link, theirs: Version) -> None:
        who, own = link.session.who, self._membership.identity
        if theirs.release > RELEASE:
            raise PeerError(
                f"{who} needs cluster version {theirs.release}, and {own} runs release {RELEASE}: upgrade it, one "
                "release at a time",
                cause=REFUSAL_CAUSE,
            )
        if theirs.release < PREVIOUS_RELEASE:
            if theirs.basis < Basis.ESTABLISHED:
                return  # the peer is new or has lost its file, and adopts this node's version
            raise PeerError(
                f"{who} has cluster version {theirs.release}, and release {RELEASE} needs {PREVIOUS_RELEASE}. Start "
                f"{own} on release {PREVIOUS_RELEASE}, and run `everwrite upgrade finalize` before upgrading it. Or "
                f"stop all nodes, and then start them on {RELEASE}",
                cause=REFUSAL_CAUSE,
            )
        lower, higher = sorted((self.current, theirs))
        if lower.release < higher.release and lower.basis >= Basis.ESTABLISHED and higher.basis is not Basis.FINALIZED:
            # Nodes that began as a cluster of their own must not end another cluster's upgrade.
            raise PeerError(
                f"{who} has cluster version {theirs.release}, and {own} has {self.current.release}: run `everwrite "
                f"upgrade finalize` at version {lower.release} before connecting them. {_JOINING}",
                cause=REFUSAL_CAUSE,
            )
        if self.current.basis is Basis.NEW and self.current < theirs and theirs.release < RELEASE:
            # Rings would follow a hello that still says NEW, and make its reader found a cluster.
            for other in [each for each in self._links.values() if each is not link and each.session.hello is None]:
                self._close(now, other, "version_changed", "this node has learnt the cluster version")
        self._advance(now, theirs)

    def _advance(self, now: float, version: Version) -> None:
        if version <= self.current:
            return
        self._save(version)
        before, self.current = self.current, version
        if version.release != before.release:
            self._emit(Log(logging.INFO, "cluster_version", f"the cluster version is now {version.release}"))
            waiting, self._waiting = self._waiting, []
            for release, enable in waiting:
                self.once_at(release, enable)
        for watcher in self.watchers:
            watcher()
        for link in list(self._links.values()):
            if (hello := link.session.hello) is None:
                continue
            if refusal := self._release_refusal(link.session.who, hello.release):
                self._close(now, link, REFUSAL_CAUSE, refusal)
            else:
                self._announce(link)

    def _save(self, version: Version) -> None:
        if self._storage is not None:
            save_version(self._storage, version)

    def _announce(self, link: Link) -> None:
        self._emit(SendFrame(link.session.connection, link.session.encode(VersionNews(self.current)), urgent=True))
