"""Carries subscriptions and messages between nodes. Sans-I/O; the replicator passes it the links' events.

Subscriptions travel from the node that dialled a link, messages towards it. Within a region every node knows the
subscriber counts of all others. A node that follows a node of another region, as its gateway, tells it the counts of
the whole region; each message crosses to one gateway, which fans it out. A node that reaches a region only through a
hub *watches* that route, and the hub passes the region's counts on. A neighbour is the hub for a lost link.

Invariants:
- A message takes one path to each node, and links keep its order. Only `recover` sends one again.
- The confirmation of a subscription change follows every message that was sent under the old subscriptions.
- A link has at most WINDOW_BYTES in flight and BACKLOG_BYTES waiting, each plus one frame. Beyond that, a reserve of
  a quarter more takes a few messages of each channel, so that a flood loses only its own. The rest is dropped.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from everwrite.crdt.database_keys import instance_id
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.errors import PeerError
from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse
from everwrite.server.replication.protocol.effects import Effect, PubSubReceived, SendFrame
from everwrite.server.replication.protocol.protocol import Role
from everwrite.server.replication.protocol.ring.membership import Link
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.wire.messages import (
    Message,
    Preceding,
    Published,
    PublishedAck,
    RouteCounts,
    Subscriptions,
    SubscriptionsAck,
    WatchRoutes,
)
from everwrite.server.requests.eviction.evictor import withhold_uses
from everwrite.server.requests.pubsub.recovered import Duplicates
from everwrite.server.requests.pubsub.residency import names_key, without_key
from everwrite.server.requests.pubsub.topics import (
    CHANNEL,
    EXPIRED,
    FLUSH,
    REGIONAL,
    REGIONAL_SHARD,
    SHARD,
    TRACKING,
    USES,
    Interest,
    Publication,
    Topic,
)
from everwrite.util.resources import default_bytes

__all__ = ["BACKLOG_BYTES", "Router", "size_of"]

FRAME_BYTES: Final = 256 << 10
WINDOW_BYTES: Final = 2 << 20
BACKLOG_BYTES: Final = default_bytes(32 << 20, 64)
# The parts of BACKLOG_BYTES that the reserve has, and that one channel gets of it.
RESERVE_PART: Final = 1 / 4
CHANNEL_RESERVE_PART: Final = 1 / 128
RESERVED_CHANNELS_MAX: Final = 10_000
SUBSCRIPTION_FRAMES_MAX: Final = 8
# Every node stores the topics of the whole cluster. When they exceed this, only nodes with less than a part take more.
TOPICS_BYTES_MAX: Final = default_bytes(1 << 30, 8)
NODE_TOPICS_PART: Final = 1 / 64
# A path has at most two hubs, and a neighbour before them.
HOPS_MAX: Final = 3
# Of `SendFrame`; those of forwarded requests and their answers are far closer to zero.
SERIES: Final = -(1 << 62)
ITEM_BYTES: Final = 16
_LOST: Final[Publication] = (FLUSH, b"", b"")
_NOBODY: Final = Interest()

# Before its name, a node of this region as the destination of a route.
NEAR: Final = "/"

# A destination, and the number of hops that a message for it has made.
_Route = tuple[str, int]


@dataclass(slots=True)
class _Watched:
    """A route that a peer watches: the counts at its end, and the topics whose counts the peer has not been sent."""

    source: Interest = _NOBODY
    dirty: dict[Topic, None] = field(default_factory=dict)


@dataclass(slots=True)
class _Inlet:
    """A link on which this node subscribes. `dirty`: the topics whose counts the peer has not been sent."""

    session: Session
    node: str
    origin: int
    near: bool
    acked: int
    dirty: dict[Topic, None]
    setting_dirty: bool
    in_flight: int = 0
    lagging: bool = False  # confirmations do not wait for it
    routes: Collection[_Route] = ()
    watched: dict[_Route, _Watched] = field(default_factory=dict)  # also former routes, whose counts go to zero


@dataclass(slots=True)
class _Outlet:
    """A link on which this node publishes. `backlog`: frames, each with the size that it takes of the window."""

    session: Session
    region: str
    node: str
    origin: int
    interest: Interest = field(default_factory=Interest)
    routes: list[_Route] = field(default_factory=list)
    beyond: dict[_Route, Interest] = field(default_factory=dict)
    backlog: deque[tuple[bytes, int]] = field(default_factory=deque)
    backlog_bytes: int = 0
    in_flight: int = 0
    reserved: Counter[Topic] = field(default_factory=Counter)  # bytes offered since the backlog became full
    gap: bool = False  # messages were dropped, and the peer has not been told


class Router:
    """One node's part. Methods that return effects want them performed in order.

    `hubs()` gives, for each region that is reached through another one, that other region. `detours()` gives the
    neighbours that stand in for lost links; see `LinkMonitor`. `own` holds this node's subscriptions, `region` those of
    its whole region, and `elsewhere` those of each other region that its messages reach. `setting` is the newest
    cluster-wide value of notify-keyspace-events with its time (Unix milliseconds), or time 0 if none was set.
    """

    def __init__(
        self,
        region: str,
        hubs: Callable[[], Mapping[str, str]] = dict,
        *,
        detours: Callable[[], Mapping[str, str]] = dict,
        withheld: Callable[[str], KeyFilter] = lambda _region: NO_KEYS,
        has_rules: Callable[[], bool] = bool,
        on_overuse: OnOveruse = ignore_overuse,
    ) -> None:
        self.region = Interest()
        self.elsewhere: list[Interest] = []
        self.setting = (0, "")
        self.version = 0  # counts this node's changes of subscriptions and of the setting
        self.sent = self.received = self.dropped = 0
        # The keys that are not exchanged with a region, and whether there are residency rules at all.
        self.withheld, self.has_rules = withheld, has_rules
        self._name = region
        self._hubs, self._detours, self._on_overuse = hubs, detours, on_overuse
        self.own = Interest()
        self._duplicates = Duplicates()
        self._inlets: dict[int, _Inlet] = {}
        self._outlets: dict[int, _Outlet] = {}
        self._effects: list[Effect] = []

    # -- for the node

    def subscribe(self, topic: Topic, change: int) -> None:
        """Change the number of this node's subscriptions to a topic. `flush` has to follow."""
        self.version += 1
        self.own.add(topic, change)
        self._count(topic, change)
        for inlet in self._inlets.values():
            if inlet.near:
                inlet.dirty[topic] = None

    def configure(self, now_ms: int, value: str) -> None:
        """Set notify-keyspace-events for the cluster. `flush` has to follow."""
        self._adopt((max(now_ms, self.setting[0] + 1), value))

    def flush(self) -> list[Effect]:
        """Send the subscription changes."""
        for inlet in self._inlets.values():
            while (inlet.dirty or inlet.setting_dirty) and inlet.in_flight < SUBSCRIPTION_FRAMES_MAX:
                self._send_subscriptions(inlet)
            for route, watched in inlet.watched.items():
                while watched.dirty and inlet.in_flight < SUBSCRIPTION_FRAMES_MAX:
                    self._send_counts(inlet, RouteCounts(*route, _take_counts(watched.dirty, watched.source)))
        effects, self._effects = self._effects, []
        return effects

    def publish(self, messages: Sequence[Publication]) -> list[Effect]:
        """Send messages of this node to the other nodes of its region that have subscribers for them."""
        if self._outlets:
            self._fan_out(Published(list(messages)))
        return self.flush()

    def publish_abroad(self, tag: int, messages: list[Publication], preceding: Preceding | None = None) -> list[Effect]:
        """Send messages to the subscribers in the other region with this `region_tag`; 0: in all other regions."""
        for region in self._gateways() | self._next_hops():
            if not region.startswith(NEAR) and tag in (0, instance_id(0, region)):
                self._relay(Published(messages, preceding=preceding), region, 0)
        return self.flush()

    def recover(self, leader: int, messages: list[Publication]) -> list[Effect]:
        """Send messages to the region, this node included, in place of the failed leader with this origin."""
        for outlet in self._outlets.values():
            if outlet.region == self._name and outlet.origin != leader:
                self._send_matching(outlet, Published(messages, leader=leader))
        self._effects.append(PubSubReceived(self._duplicates.recovered_for(leader, messages)))
        return self.flush()

    def confirmed(self) -> int:
        """The `version` that all connected nodes of the region know, except for those that lag."""
        waited_for = (inlet.acked for inlet in self._inlets.values() if inlet.near and not inlet.lagging)
        return min(waited_for, default=self.version)

    def give_up(self, version: int) -> None:
        """Stop waiting for the nodes that have not confirmed `version`, until they have caught up."""
        for inlet in self._inlets.values():
            inlet.lagging |= inlet.acked < version

    def hears(self, nodes: Collection[str]) -> bool:
        """Whether all of these nodes of the region can send messages to this one."""
        return {inlet.node for inlet in self._inlets.values() if inlet.near and not inlet.lagging}.issuperset(nodes)

    @property
    def is_full(self) -> bool:
        """Whether other nodes have no memory for more of this node's topics."""
        total = sum(interest.size for interest in (self.region, *self.elsewhere))
        return bool(self._inlets) and total > TOPICS_BYTES_MAX and self.own.size > TOPICS_BYTES_MAX * NODE_TOPICS_PART

    @property
    def backlog_bytes(self) -> int:
        """The size of the messages that wait for slow peers."""
        return sum(outlet.backlog_bytes for outlet in self._outlets.values())

    # -- for the replicator

    def greeted(self, link: Link) -> list[Effect]:
        """Start to use a link whose hello was accepted."""
        session, hello = link.session, link.session.hello
        if hello is None:
            return []
        near = hello.region == self._name
        if session.role is Role.SENDER:
            self._outlets[session.connection] = _Outlet(session, hello.region, hello.node, hello.origin)
            return self.reroute()
        dirty = dict.fromkeys(self.own if near else (topic for topic in self.region if topic[0] != TRACKING))
        has_setting = self.setting[0] > 0
        acked = 0 if dirty or has_setting else self.version
        self._inlets[session.connection] = _Inlet(session, hello.node, hello.origin, near, acked, dirty, has_setting)
        return self.flush()

    def link_lost(self, link: Link) -> list[Effect]:
        """Forget a link, and the subscriptions that came on it."""
        inlet = self._inlets.pop(link.session.connection, None)
        outlet = self._outlets.pop(link.session.connection, None)
        if inlet is not None and inlet.near:
            self._effects.append(PubSubReceived([_LOST]))
        if outlet is not None and outlet.region == self._name:
            for interest in (outlet.interest, *(each for to, each in outlet.beyond.items() if to[0].startswith(NEAR))):
                for topic in interest:
                    self._count(topic, -interest.count(topic))
            self._effects.append(PubSubReceived([]))
        return self.reroute()

    def reroute(self) -> list[Effect]:
        """Follow a change of the links or the hubs, so that counts come back on the paths that messages take."""
        direct, hubs = self._direct(), self._next_hops()
        needed: dict[int, set[_Route]] = {connection: set() for connection in self._outlets}

        def counts_of(region: str, hops: int) -> Interest:
            if region in direct:
                return direct[region].interest
            if hops >= HOPS_MAX or (hub := hubs.get(region)) is None:
                return _NOBODY
            needed[hub.session.connection].add((region, hops + 1))
            return hub.beyond.setdefault((region, hops + 1), Interest())

        counts = {region: counts_of(region, 0) for region in sorted({*direct, *hubs})}
        self.elsewhere = [interest for region, interest in counts.items() if not region.startswith(NEAR)]
        for inlet in self._inlets.values():
            for route, watched in inlet.watched.items():
                source = counts_of(*route) if route in inlet.routes else _NOBODY
                if source is not watched.source:
                    watched.dirty.update(dict.fromkeys((*watched.source, *source)))
                    watched.source = source
        for connection, outlet in self._outlets.items():
            if (routes := sorted(needed[connection])) != outlet.routes:
                outlet.routes = routes
                self._emit(outlet.session, outlet.session.encode(WatchRoutes(routes)))
        return self.flush()

    def handle(self, link: Link, message: Message) -> list[Effect]:
        """Take a pub/sub message. Raises `PeerError` if it is out of place."""
        inlet, outlet = self._inlets.get(link.session.connection), self._outlets.get(link.session.connection)
        if isinstance(message, Published) and inlet is not None:
            self._take_messages(inlet, message)
        elif isinstance(message, SubscriptionsAck) and inlet is not None and inlet.in_flight:
            inlet.in_flight -= 1
            inlet.acked = max(inlet.acked, message.version)
            inlet.lagging &= bool(inlet.in_flight or inlet.dirty)
            self._effects.append(PubSubReceived([]))
        elif isinstance(message, Subscriptions) and outlet is not None:
            self._take_subscriptions(outlet, message)
        elif isinstance(message, WatchRoutes) and inlet is not None:
            inlet.routes = message.routes
            inlet.watched = {route: _Watched() for route in message.routes} | inlet.watched
            return self.reroute()
        elif isinstance(message, RouteCounts) and outlet and (message.region, message.hops) in outlet.beyond:
            interest = outlet.beyond[message.region, message.hops]
            self._set_counts(interest, message.counts, near=message.region.startswith(NEAR))
            self._queue(outlet, SubscriptionsAck(0), 0)
        elif isinstance(message, PublishedAck) and outlet is not None and message.size <= outlet.in_flight:
            outlet.in_flight -= message.size
            if outlet.gap:
                # Invalidations may have been among the dropped messages.
                outlet.gap = False
                self._queue(outlet, Published([_LOST]), size_of([_LOST]))
            self._pump(outlet)
        else:
            raise PeerError(f"{link.session.who} sent an unexpected {type(message).__name__}", cause="illegal_message")
        return self.flush()

    # -- subscriptions

    def _count(self, topic: Topic, change: int) -> None:
        self.region.add(topic, change)
        if topic[0] != TRACKING:
            for inlet in self._inlets.values():
                if not inlet.near:
                    inlet.dirty[topic] = None

    def _adopt(self, setting: tuple[int, str]) -> None:
        self.setting = setting
        self.version += 1
        for inlet in self._inlets.values():
            inlet.setting_dirty = True

    def _send_subscriptions(self, inlet: _Inlet) -> None:
        counts = _take_counts(inlet.dirty, self.own if inlet.near else self.region)
        inlet.setting_dirty = False
        self._send_counts(inlet, Subscriptions(0 if inlet.dirty else self.version, counts, *self.setting))

    def _send_counts(self, inlet: _Inlet, message: Subscriptions | RouteCounts) -> None:
        if not inlet.near and self.has_rules():
            message = replace(message, counts=[*map(without_key, message.counts)])
        inlet.in_flight += 1
        self._emit(inlet.session, inlet.session.encode(message))

    def _take_subscriptions(self, outlet: _Outlet, message: Subscriptions) -> None:
        self._set_counts(outlet.interest, message.counts, near=outlet.region == self._name)
        if (setting := (message.setting_ms, message.setting)) > self.setting:
            self._adopt(setting)
        self._queue(outlet, SubscriptionsAck(message.version), 0)
        self._effects.append(PubSubReceived([]))

    def _set_counts(self, interest: Interest, counts: Sequence[tuple[int, bytes, int]], *, near: bool) -> None:
        for kind, name, count in counts:
            if change := count - interest.count((kind, name)):
                interest.add((kind, name), change)
                if near:
                    self._count((kind, name), change)
        for inlet in self._inlets.values():
            for watched in inlet.watched.values():
                if watched.source is interest:
                    watched.dirty.update({(kind, name): None for kind, name, _ in counts})

    # -- messages

    def _take_messages(self, inlet: _Inlet, message: Published) -> None:
        self._emit(inlet.session, inlet.session.encode(PublishedAck(size_of(message.messages))))
        if message.region:
            self._relay(Published(message.messages, preceding=message.preceding), message.region, message.hops)
            return
        self.received += len(message.messages)
        messages = message.messages
        if not inlet.near:
            self._fan_out(message)
        elif message.leader:
            messages = self._duplicates.recovered_for(message.leader, messages)
        else:
            messages = self._duplicates.sent_by(inlet.origin, messages)
        self._effects.append(PubSubReceived(messages, message.preceding))

    def _fan_out(self, published: Published) -> None:
        for outlet in self._outlets.values():
            if outlet.region == self._name:
                self._send_matching(outlet, published)
        for target in self._next_hops() if self._detours() else ():
            if target.startswith(NEAR):
                self._relay(published, target, 0)

    def _gateways(self) -> dict[str, _Outlet]:
        """The link to each other region. It is the oldest one, because a change of path could reorder messages."""
        return {outlet.region: outlet for outlet in reversed(self._outlets.values()) if outlet.region != self._name}

    def _direct(self) -> dict[str, _Outlet]:
        """The link to each other region, and to each node of this one."""
        near = {NEAR + outlet.node: outlet for outlet in self._outlets.values() if outlet.region == self._name}
        return self._gateways() | near

    def _next_hops(self) -> dict[str, _Outlet]:
        """The link towards each destination that is reached only through a hub or a neighbour."""
        hubs, detours = self._hubs(), self._detours()
        if not (hubs or detours):
            return {}
        direct = self._direct()
        vias = {name.rpartition("/")[0] or NEAR + name: NEAR + via for name, via in detours.items()}
        links = {target: direct[via] for target, via in vias.items() if via in direct} | direct
        links = {region: links[hub] for region, hub in hubs.items() if hub in links} | links
        return {target: outlet for target, outlet in links.items() if target not in direct}

    def _relay(self, published: Published, region: str, hops: int) -> None:
        """Send messages to a destination: directly if there is a link, else to the next hop, which knows its topics."""
        if (outlet := self._direct().get(region)) is not None:
            self._send_matching(outlet, published)
        elif hops < HOPS_MAX and (hub := self._next_hops().get(region)) is not None:
            self._send(hub, replace(published, region=region, hops=hops + 1), published.messages)

    def _send_matching(self, outlet: _Outlet, published: Published) -> None:
        if _are_uses(published.messages):
            self._send(outlet, published, published.messages)
        elif any(outlet.interest.counts) or any(each[0] == EXPIRED for each in published.messages):
            # Every node remembers the `expired` events, since their subscriber may move there in an election.
            own, shared = outlet.interest.receivers, self.region.receivers
            heard = [each for each in published.messages if (shared if each[0] == EXPIRED else own)(each[0], each[1])]
            self._send(outlet, published, heard)

    def _send(self, outlet: _Outlet, envelope: Published, messages: Sequence[Publication]) -> None:
        """Send messages with the other fields of `envelope`."""
        if _are_uses(messages) and outlet.in_flight >= WINDOW_BYTES // 2:
            return  # they are hints, which must not hold up clients' messages
        if _are_uses(messages) and (withheld := self.withheld(outlet.region)):
            messages = [(USES, b"", withhold_uses(withheld, messages[0][2]))]
        elif outlet.region != self._name and (withheld := self.withheld(outlet.region)):
            messages = [each for each in messages if not names_key(each, withheld, envelope.region or outlet.region)]
        for batch, size in _batches(messages):
            kept = batch if outlet.backlog_bytes < BACKLOG_BYTES else self._fit_reserve(outlet, batch)
            if kept:
                self.sent += len(kept)
                self._queue(outlet, replace(envelope, messages=kept), size if kept is batch else size_of(kept))

    def _fit_reserve(self, outlet: _Outlet, batch: list[Publication]) -> list[Publication]:
        """Return the messages that a link with a full backlog still takes, and count the others as dropped."""
        kept, has_room = [], outlet.backlog_bytes < BACKLOG_BYTES * (1 + RESERVE_PART)
        for message in batch:
            topic = message[:2]
            if has_room and len(outlet.reserved) < RESERVED_CHANNELS_MAX:
                outlet.reserved[topic] += size_of([message])
                if outlet.reserved[topic] <= BACKLOG_BYTES * CHANNEL_RESERVE_PART:
                    kept.append(message)
                    continue
            self.dropped += 1
            outlet.gap = outlet.region == self._name
            self._on_overuse("pub/sub messages were dropped on a slow peer link", _source_of(topic))
        return kept

    def _queue(self, outlet: _Outlet, message: Published | SubscriptionsAck, size: int) -> None:
        outlet.backlog.append((outlet.session.encode(message), size))
        outlet.backlog_bytes += size
        self._pump(outlet)

    def _pump(self, outlet: _Outlet) -> None:
        while outlet.backlog and outlet.in_flight < WINDOW_BYTES:
            frame, size = outlet.backlog.popleft()
            outlet.backlog_bytes -= size
            outlet.in_flight += size
            self._emit(outlet.session, frame)
        if outlet.reserved and outlet.backlog_bytes < BACKLOG_BYTES:
            outlet.reserved.clear()

    def _emit(self, session: Session, frame: bytes) -> None:
        self._effects.append(SendFrame(session.connection, frame, urgent=True, series=SERIES))


def _take_counts(dirty: dict[Topic, None], interest: Interest) -> list[tuple[int, bytes, int]]:
    """Remove a frame's worth of topics from `dirty`, and return them with their counts."""
    counts, size = [], 0
    while dirty and size < FRAME_BYTES:
        topic, _ = dirty.popitem()
        counts.append((*topic, interest.count(topic)))
        size += len(topic[1]) + ITEM_BYTES
    return counts


def _source_of(topic: Topic) -> str:
    """Name a channel for the status, which must not show keys."""
    kind, name = topic
    if kind not in (CHANNEL, SHARD, REGIONAL, REGIONAL_SHARD) or name.startswith(b"__key"):
        return "key events"
    return f"channel {repr(name[:64])[1:]}"


def _are_uses(messages: Sequence[Publication]) -> bool:
    return len(messages) == 1 and messages[0][0] == USES


def size_of(messages: Sequence[Publication]) -> int:
    """What messages take of a link's window."""
    return sum([len(channel) + len(payload) + ITEM_BYTES for _, channel, payload in messages])


def _batches(messages: Sequence[Publication]) -> Iterator[tuple[list[Publication], int]]:
    """Split messages into lists of about FRAME_BYTES, each with its `size_of`."""
    batch, size = [], 0
    for message in messages:
        batch.append(message)
        size += len(message[1]) + len(message[2]) + ITEM_BYTES
        if size >= FRAME_BYTES:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size
