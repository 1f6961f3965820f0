"""Assembles the change feed of a node."""

from typing import TYPE_CHECKING

from everwrite.crdt.key_map import KeyMap
from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse
from everwrite.server.replication.protocol.wire.request_kinds import FEED
from everwrite.server.services.feed.region_feed import RegionFeed
from everwrite.server.services.feed.source import Source
from everwrite.server.services.feed.subscriptions import Subscriptions

if TYPE_CHECKING:
    from collections.abc import Callable

    from everwrite.api.database import Database
    from everwrite.server.commands.auth.directory import Directory
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Feed"]


class Feed:
    """The parts of a node's change feed: `subscriptions` serves clients, and `source` watches the log."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        arrivals: Arrivals,
        remote: Remote,
        directory: Directory,
        *,
        neighbours: Callable[[], list[str]],
        ready_reasons: Callable[[], list[str]],
        timeout_seconds: float,
        key_map: Callable[[], KeyMap] = KeyMap,
        on_overuse: OnOveruse = ignore_overuse,
    ) -> None:
        self.source = Source(
            store, membership, arrivals, neighbours, remote.ask, ready_reasons, timeout_seconds, remote.commits,
            key_map, on_overuse,
        )  # fmt: skip
        remote.servers[FEED] = self.source.serve
        directory.watchers.append(lambda _before: self.source.interrupt())
        region = RegionFeed(self.source, membership, neighbours, remote.ask, timeout_seconds, key_map)
        self.subscriptions = Subscriptions(region, directory)
