"""How the log of a node crosses once to a region whose nodes hold different partitions.

Sans-I/O; the replication machine drives it. For each node of another region one node here is the gateway (see
topology.py). Its stream from there has all partitions. It applies what it holds itself, and passes each batch on to
each neighbour, as it came but for the changes that the neighbour doesn't want. The neighbours keep their own
connections with the author, for acknowledgements and states of keys, but have it pause its stream there.

The log at the author is the only queue, and its direct stream the answer to whatever goes wrong. A node takes that up
again as soon as a relayed batch is missing, or didn't fit, or the gateway is another one; the author does so by itself
when a node stands still for long. What comes twice is ignored. The next relayed batch that fits pauses the stream.

Invariants:
- What is relayed names the partitions of which it has all changes, between the positions that it names. It is applied
  only where these include what is wanted at that moment: so a position stands for the same, by whatever way it rose.
- At most RELAY_WINDOWS * `window_bytes` are under way to a neighbour. What goes beyond is left out, which the next
  batch shows.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from everwrite.api.database import Database
from everwrite.errors import PeerError, StorageError
from everwrite.server.replication.protocol.causes import awaits_repair
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.receiver import REFUSALS, Receiver, wanted_part
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Batch, Message, Relayed, Route, Taken
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.topology.gateways import Gateways

__all__ = ["Relays"]

Link = Receiver | Sender

# A neighbour may be slower for a while than the gateway, which the author waits for.
RELAY_WINDOWS: Final = 2
# Part of a window after which a neighbour says that it has taken so much.
TAKEN_PARTS: Final = 8


class _Passed(NamedTuple):
    """A batch without changes, of what a neighbour wasn't told yet; `partitions` are those that it wants."""

    partitions: bytes
    last_timestamp: int
    data: bytes


@dataclass(slots=True)
class _Course:
    """One author's log on its way to a neighbour: when it was last told something, and what it is yet to be told."""

    told_at: float = float("-inf")
    passed: _Passed | None = None


@dataclass(slots=True)
class _Outlet:
    """A neighbour: the bytes that were sent there, and that it has taken; and the logs, by the authors' store ids."""

    link: Sender
    sent: int = 0
    taken: int = 0
    courses: dict[int, _Course] = field(default_factory=dict)


@dataclass(slots=True)
class _Inlet:
    """A gateway: the bytes that came from there, and how many of them it was told."""

    size: int = 0
    told: int = 0


class _Glance(NamedTuple):
    """How far this node and the gateway were with an author's log at some time."""

    here: int = 0
    gateway: int = 0
    at: float = float("-inf")


class Relays:
    """Relays remote logs in a sharded region. `gateways` chooses the relays, and `region` is told of work to commit."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        gateways: Gateways,
        settings: ReplicationSettings,
        region: Region,
        horizon: FillHorizon,
    ) -> None:
        self._horizon = horizon
        self._store = store
        self._membership = membership
        self._peers: PeerTable = membership.peers
        self._gateways = gateways
        self._settings = settings
        self._region = region
        # By connection.
        self._outlets: dict[int, _Outlet] = {}
        self._inlets: dict[int, _Inlet] = {}
        self._glances: dict[int, _Glance] = {}
        self._relayed_by: dict[int, str | None] = {}
        # Whether the last relayed batch fitted, by the authors' store ids.
        self._fits: dict[int, bool] = {}
        self._counts = Counter[str]()

    # -- what the replicator drives ---------------------------------------------------------------

    def first_route(self, peer: Peer, connection: int) -> Route:
        """By which route a connection with a peer that was dialled begins."""
        gateway = self._relayed_by[connection] = self._gateways.relay(peer)
        if gateway is None:
            return Route.DIRECT
        if gateway == self._own:
            return Route.RELAYING
        # What the gateway has it won't pass on any more, unless that is under way.
        here, there = self._positions(peer, gateway)
        fits = peer.origin is not None and self._fits.get(peer.origin >> 16, False)
        return Route.RELAYED if fits or here >= there else Route.DIRECT

    def arrange(self, now: float, peer: Peer, link: Receiver) -> None:
        """Get a peer's log by the route that is right now."""
        connection, gateway = link.session.connection, self._gateways.relay(peer)
        before = self._relayed_by.get(connection)
        self._relayed_by[connection] = gateway
        if gateway == self._own:
            self._send(link, link.reroute(Route.RELAYING))
        elif gateway != before or gateway is None:
            # The new one may begin behind what is missing here. Its first batch that fits shows that it doesn't.
            self._send(link, link.reroute(Route.DIRECT))
        elif link.route is Route.RELAYED:
            last = self._glances.get(connection, _Glance())
            if now - last.at >= self._settings.heartbeat_interval:
                glance = self._glances[connection] = _Glance(*self._positions(peer, gateway), now)
                if glance.here == last.here < last.gateway:
                    # What the gateway had then should have come by now.
                    self._send(link, link.reroute(Route.DIRECT))

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Take a message that is about relaying, and pass a batch on; False when others are to take it, too.

        Raises PeerError, and what applying a batch raises.
        """
        if isinstance(message, Relayed):
            self._take(link, message)
        elif isinstance(message, Taken):
            self._taken(link, message)
        else:
            if isinstance(link, Receiver) and link.arriving is Route.RELAYING and isinstance(message, Batch):
                self._pass_on(now, link, message)
            return False
        return True

    def link_lost(self, connection: int) -> None:
        """A connection is over."""
        for of in (self._outlets, self._inlets, self._glances, self._relayed_by):
            of.pop(connection, None)

    def tick(self, now: float) -> None:
        """Tell neighbours of positions that they wait for."""
        for outlet in self._outlets.values():
            for store_id, course in outlet.courses.items():
                if course.passed is not None and self._due(course) <= now:
                    self._tell(now, outlet, store_id, course)

    def next_time(self) -> float | None:
        """When `tick` has something to do; None: not before something happens."""
        if not self._outlets:
            return None
        courses = (course for outlet in self._outlets.values() for course in outlet.courses.values())
        return min((self._due(course) for course in courses if course.passed is not None), default=None)

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        received = [peer.receiver for peer in self._peers if peer.receiver is not None]
        return {
            "relays_sent": self._counts["sent"],
            "relays_sent_changes": self._counts["sent_changes"],
            "relays_left_out": self._counts["left_out"],
            "relays_received": self._counts["received"],
            "relays_missed": self._counts["missed"],
            "relayed_links": sum(link.route is Route.RELAYED for link in received),
        }

    # -- the gateway ------------------------------------------------------------------------------

    def _pass_on(self, now: float, link: Receiver, batch: Batch) -> None:
        """Let each neighbour have its part of a batch, as soon as that has arrived, whatever it waits for here."""
        hello, ring = link.session.hello, self._membership.ring
        assert hello is not None, "a batch before the hello"
        if not batch.last_timestamp:
            return  # of a resync, which is for this node alone
        holders = ring.data_nodes() if ring is not None else ()
        for peer in self._peers:
            sender = peer.sender
            if peer.region == self._membership.identity.region and peer.node in holders and sender is not None:
                outlet = self._outlets.setdefault(sender.session.connection, _Outlet(sender))
                self._pass_to(now, outlet, hello.store_id, batch)

    def _pass_to(self, now: float, outlet: _Outlet, store_id: int, batch: Batch) -> None:
        hello = outlet.link.session.hello
        assert hello is not None, "a peer's connection before its hello"
        course = outlet.courses.setdefault(store_id, _Course())
        if outlet.sent - outlet.taken >= RELAY_WINDOWS * self._settings.window_bytes:
            course.passed = None
            self._counts["left_out"] += 1
            return
        partitions = self._gateways.wanted(outlet.link, hello)
        if course.passed is not None and course.passed.partitions != partitions:
            self._tell(now, outlet, store_id, course)
        data, changes = batch.data, batch.changes
        if partitions:
            bits = (8 * len(partitions)).bit_length() - 1
            passed = course.passed.data if course.passed is not None else None
            data, changes = self._store.select_changes(data, partitions, bits, passed)
        course.passed = _Passed(partitions, batch.last_timestamp, data)
        if changes or self._due(course) <= now:
            self._tell(now, outlet, store_id, course, changes)

    def _due(self, course: _Course) -> float:
        return course.told_at + self._settings.position_interval

    def _tell(self, now: float, outlet: _Outlet, store_id: int, course: _Course, changes: int = 0) -> None:
        passed = course.passed
        assert passed is not None, "nothing to tell"
        course.told_at, course.passed = now, None
        outlet.sent += len(passed.data)
        self._counts["sent"] += 1
        self._counts["sent_changes"] += changes
        message = Relayed(store_id, passed.partitions, changes, passed.last_timestamp, passed.data)
        self._send(outlet.link, [outlet.link.session.encode(message)])

    def _taken(self, link: Link, message: Taken) -> None:
        outlet = self._outlets.get(link.session.connection)
        if outlet is None or not outlet.taken <= message.size <= outlet.sent:
            raise PeerError(
                f"{link.session.who} has taken {message.size} bytes of what was relayed to it, which weren't sent",
                cause="illegal_message",
            )
        outlet.taken = message.size

    # -- its neighbours ---------------------------------------------------------------------------

    def _take(self, link: Link, message: Relayed) -> None:
        identity, own = link.session.identity, self._membership.identity
        if identity is None or identity.region != own.region:
            raise PeerError(f"{link.session.who} relays, but isn't of this region", cause="illegal_message")
        self._counts["received"] += 1
        inlet = self._inlets.setdefault(link.session.connection, _Inlet())
        inlet.size += len(message.data)
        if inlet.size - inlet.told >= self._settings.window_bytes // TAKEN_PARTS:
            inlet.told = inlet.size
            self._send(link, [link.session.encode(Taken(inlet.size))])
        peer = self._author(message.store_id)
        author = peer.receiver if peer is not None else None
        if peer is None or author is None:
            fits = self._apply(message)
        else:
            author.relayed = self._gateways.relay(peer) not in (None, self._own)
            missed = author.relays_missed
            self._send(author, author.relay(message))
            fits = author.relays_missed == missed
        self._fits[message.store_id] = fits
        self._counts["missed"] += not fits

    def _apply(self, message: Relayed) -> bool:
        """Apply what is relayed from an author that isn't connected; whether it fits without states of keys."""
        data = wanted_part(self._store, message, self._membership.wanted())
        try:
            fits = bool(data) and self._store.apply_batch(self._horizon.screen(data)) is None
        except REFUSALS:
            return False
        except StorageError as error:
            # The link stays, because this node's clients may need it to reach the leader.
            if not awaits_repair(error, self._store.failed_with):
                raise
            return False
        self._region.uncommitted = True
        return fits

    def _author(self, store_id: int) -> Peer | None:
        """The node of another region that has this store, if this one follows it."""
        for peer in self._peers:
            hello = peer.receiver.session.hello if peer.receiver is not None else None
            if hello is not None and hello.store_id == store_id and peer.region != self._membership.identity.region:
                return peer
        return None

    def _positions(self, peer: Peer, gateway: str) -> tuple[int, int]:
        """How far this node and the gateway are with a peer's log."""
        near = (each for each in self._peers if each.region == self._membership.identity.region)
        other = next((each for each in near if each.node == gateway), None)
        origin = peer.origin
        if other is None or origin is None:
            return 0, 0
        return self._store.applied.get(origin, 0), other.acked.get(origin, 0)

    @property
    def _own(self) -> str:
        return self._membership.identity.node

    def _send(self, link: Link, frames: list[bytes]) -> None:
        self._membership.send(link, frames)
