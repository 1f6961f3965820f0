"""Assembles the change feed of a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from everwrite.server.feed.region_feed import RegionFeed
from everwrite.server.feed.source import Source
from everwrite.server.feed.subscriptions import Subscriptions
from everwrite.server.peers.request_kinds import FEED

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.auth.directory import Directory
    from everwrite.server.conf.node_config import NodeConfig
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote
    from everwrite.server.replicator.arrivals import Arrivals
    from everwrite.server.replicator.replication import Replicator

__all__ = ["Feed", "FeedHost"]


class FeedHost(Protocol):
    """The part of a node that the change feed uses."""

    @property
    def config(self) -> NodeConfig: ...
    @property
    def store(self) -> Database: ...
    @property
    def replicator(self) -> Replicator: ...
    @property
    def coordination(self) -> Coordination: ...
    @property
    def remote(self) -> Remote: ...
    def ready_reasons(self) -> list[str]: ...


class Feed:
    """`subscriptions` serves clients. `source` is a watcher of the log."""

    def __init__(self, host: FeedHost, arrivals: Arrivals, directory: Directory) -> None:
        membership, call, seconds = host.replicator.membership, host.remote.ask, host.config.request_timeout_ms / 1000
        neighbours = host.coordination.living_neighbours
        self.source = source = Source(host.store, membership, arrivals, neighbours, call, host.ready_reasons, seconds)
        host.remote.servers[FEED] = source.serve
        region = RegionFeed(source, membership, neighbours, call, seconds)
        self.subscriptions = Subscriptions(region, directory)
