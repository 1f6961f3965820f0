"""What this node knows of one peer, over all connections with it."""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final, NamedTuple

from everwrite.errors import PeerError
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.util.addresses import split_address
from everwrite.server.replication.protocol.catchup.backlog import Backlog, Lag
from everwrite.server.replication.protocol.catchup.transfers import PeerTransfers
from everwrite.server.replication.protocol.causes import refusal_kind
from everwrite.server.replication.protocol.cursor_waits import region_positions
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Route
from everwrite.util.backoff import Backoff

__all__ = ["Peer", "PeerAddress", "PeerTable", "Refusal", "called"]

PEERS_MAX: Final = 256
FEW_PEERS: Final = 12
# A refused node that runs dials again well within this time.
REFUSAL_SECONDS: Final = 30.0
# What a `Sender` and a `Receiver` count.
_SENT: Final = ("batches", "changes", "resyncs", "pulls_served", "asks_served", "batch_bytes", "body_bytes")
_RECEIVED: Final = ("batches", "changes", "pulls", "resyncs")


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """A peer to dial. `node` None: whichever node answers, if it is of `region`. `address`: "host:port"."""

    region: str
    node: str | None
    address: str


class Refusal(NamedTuple):
    """Why two running nodes do not connect. `kind` is as in `refusal_kind`."""

    kind: str
    message: str


class Peer:
    """One peer: the two connections, back-off, positions and figures.

    Invariant: at most one of `dialling` (a dial under way) and `receiver` (the dialled connection) is set.
    """

    def __init__(self, region: str, node: str | None, address: str | None) -> None:
        self.region = region
        self.node = node
        self.listed = address  # by the configuration, or else by a ring; None: it is not dialled
        self.announced: str | None = None  # by the peer itself
        self._tries_announced = False
        self._connections_at_dial: int | None = None
        self.any_node = node is None
        self.given = address  # by the configuration
        self.former = False  # its region's ring doesn't name it any more
        self.dialling: int | None = None
        self.dialled_at = 0.0
        self.dial_deadline: float | None = None
        self.redial_at: float | None = None
        self.unanswered_since: float | None = None  # since when its dials or `receiver` have had no answer
        self.is_retried = False  # a dial was cut short since then
        self.probed = False  # the last dial only tests the link
        self.attempts = 0
        self.retry_soon = True
        self.receiver: Receiver | None = None
        self.sender: Sender | None = None
        self.transfers = PeerTransfers()
        # The high watermark is the entry of this node's origin.
        self.acked: dict[int, int] = {}
        self.origin: int | None = None
        # How far the peer held the earlier incarnations of this node's store; None until it has said so.
        self.held_of_ours: dict[int, int] | None = None
        self.last_heard: float | None = None  # when its log last arrived, also through a gateway
        self.level = 0  # see `Receiver`
        self.connections = 0
        self.retired = 0  # connections that have ended, in either direction
        self.errors: Counter[str] = Counter()
        self.last_error: tuple[str, str] | None = None
        self._refused: tuple[Refusal, float, int] | None = None  # with its time, and `connections` then
        self._logged: dict[str, float] = {}
        # All figures from the start, so that a peer that never connected has zeros and not gaps in `/v1/status`.
        self._past = Counter(dict.fromkeys([f"sent_{name}" for name in (*_SENT, "bytes")], 0))
        self._past.update(dict.fromkeys([f"received_{name}" for name in (*_RECEIVED, "bytes")], 0))

    def __str__(self) -> str:
        return f"{self.region}/{self.node}" if self.node is not None else self.region

    @property
    def idle(self) -> bool:
        """Whether there is neither a connection with it nor a dial under way."""
        return self.receiver is None and self.sender is None and self.dialling is None

    @property
    def address(self) -> str | None:
        """Where the peer is dialled now; None: it is not."""
        return self.announced if self._tries_announced and self.listed and self.announced else self.listed

    @property
    def unreachable(self) -> bool:
        """Whether this node is trying to connect to it, and has no connection from it."""
        return self.sender is None and (self.dialling is not None or self.redial_at is not None)

    def announce(self, address: str) -> None:
        """Note where the peer says that it listens. An empty or invalid address is ignored."""
        try:
            split_address(address)
        except ValueError:
            return
        if address not in (self.announced, self.listed):
            self.attempts = 0
        self.announced = address

    def next_address(self) -> str:
        """The address for a new dial. After one that led to no hello, the listed and the announced one take turns.

        Neither can replace the other: the listed one may be out of date, or a proxy that is the only way there.
        """
        if self._connections_at_dial == self.connections:
            self._tries_announced = not self._tries_announced and self.announced not in (None, self.listed)
        self._connections_at_dial = self.connections
        assert self.address is not None, "only a peer with an address is dialled"
        return self.address

    def note_probe(self) -> None:
        """A probe has succeeded, so the next dial goes to the same address, without a back-off."""
        self._connections_at_dial, self.attempts = None, 0

    def matches(self, identity: Identity) -> bool:
        """Whether a node of this identity may be this peer."""
        return identity.region == self.region and (self.any_node or identity.node == self.node)

    def check_certificate(self, identity: Identity, cluster: str) -> None:
        """Raise `PeerError` when what was dialled shows a certificate that isn't this peer's."""
        if identity.cluster != cluster:
            raise PeerError(
                f"{self.address} shows a certificate of the cluster {identity.cluster!r} and this node is of "
                f"{cluster!r}: check the peer's address",
                cause="wrong_cluster",
            )
        if not self.matches(identity):
            raise PeerError(
                f"{self.address} should be peer {self} but shows the certificate of {identity}: "
                "check the peer's address",
                cause="identity",
            )

    def backoff(self, settings: ReplicationSettings, rng: random.Random) -> float:
        """Seconds until the next dial: exponential with full jitter, above a floor that prevents busy loops."""
        ceiling = Backoff(settings.backoff_min, settings.backoff_max).delay(self.attempts)
        self.attempts += 1
        return settings.backoff_min + rng.uniform(0.0, max(0.0, ceiling - settings.backoff_min))

    def note_error(self, cause: str, message: str, now: float, repeat_interval: float) -> bool:
        """Count an error; True when it should be logged: the first of its cause, then now and then."""
        self.errors[cause] += 1
        self.last_error = (cause, message)
        if kind := refusal_kind(cause, message):
            self._refused = Refusal(kind, message), now, self.connections
        elif cause == "unreachable":
            self._refused = None  # it has stopped since
        logged_at = self._logged.get(cause)
        if logged_at is not None and now - logged_at < repeat_interval:
            return False
        self._logged[cause] = now
        return True

    def refusal(self, now: float) -> Refusal | None:
        """Why the last connection was refused by either side, unless the peer has connected or stopped since."""
        if self._refused is None:
            return None
        refusal, at, connections = self._refused
        return refusal if connections == self.connections and now < at + REFUSAL_SECONDS else None

    def retire_receiver(self) -> None:
        """The dialled connection is over: keep its figures."""
        if self.receiver is not None:
            for name in _RECEIVED:
                self._past[f"received_{name}"] += getattr(self.receiver, name)
            self._past["received_bytes"] += self.receiver.session.bytes_received
            self.level = self.receiver.level
            self.receiver = None
            self.retired += 1

    def retire_sender(self) -> None:
        """The accepted connection is over: keep its figures."""
        if self.sender is not None:
            for name in _SENT:
                self._past[f"sent_{name}"] += getattr(self.sender, name)
            self._past["sent_bytes"] += self.sender.session.bytes_sent
            self.sender.close()
            self.sender = None
            self.retired += 1

    def totals(self) -> Counter[str]:
        """Figures over all connections since the node started."""
        totals = Counter(self._past)
        if self.receiver is not None:
            for name in _RECEIVED:
                totals[f"received_{name}"] += getattr(self.receiver, name)
            totals["received_bytes"] += self.receiver.session.bytes_received
        if self.sender is not None:
            for name in _SENT:
                totals[f"sent_{name}"] += getattr(self.sender, name)
            totals["sent_bytes"] += self.sender.session.bytes_sent
        return totals

    def lag(self, backlog: Backlog) -> Lag:
        """The part of this node's log that the peer is not known to hold."""
        if self.sender is None:
            return backlog.lag(self.acked, self.origin)
        return Lag(self.sender.pending() + self.sender.unacked_changes, self.sender.behind_since())

    def receive_lag_seconds(self, now: float) -> float | None:
        """How old this node's copy of the peer's log is; None if it was never heard, or a neighbour is its gateway."""
        if self.receiver is not None and self.receiver.session.hello is not None:
            return self.receiver.lag_seconds()
        follows = self.receiver is not None or self.dialling is not None or self.redial_at is not None
        return max(0.0, now - self.last_heard) if follows and self.last_heard is not None else None

    def told(self, origin: int, applied: Mapping[int, int]) -> None:
        """A hello has told the peer's origin and vector."""
        if origin == self.origin:
            # Another connection's acknowledgements may be newer than this hello.
            for known, timestamp in self.acked.items():
                if timestamp > applied.get(known, 0):
                    applied = {**applied, known: timestamp}
        self.origin = origin
        self.acked = dict(applied)

    def status(
        self,
        now: float,
        own_origin: int,
        backlog: Backlog,
        alive: bool | None,
        standby: bool = False,
        via: str | None = None,
    ) -> dict[str, Any]:
        """The peer as /v1/status and the metrics show it.

        `alive`: whether it counts for a quorum; None if it is of another region. `standby`: another node of its region
        gets this node's changes for it, and has the lag. `via`: the region that passes them on to it.
        """
        changes, since = (None, None) if standby else self.lag(backlog)
        seconds = 0.0 if since is None else max(0.0, now - since)
        receiving = self.receiver is not None and self.receiver.session.hello is not None
        sender = self.sender
        last_error = self.last_error
        totals = self.totals()
        return {
            "region": self.region,
            "node": self.node,
            "address": self.address,
            "connected": receiving and sender is not None,
            "sending": sender is not None,
            "receiving": receiving,
            "resyncing": sender is not None and sender.resyncing,
            "resync_progress": sender.resync_progress() if sender is not None else None,
            "standby": standby,
            "via": via,
            "relayed": sender is not None and sender.route is Route.RELAYED,
            "lag_seconds": None if standby else seconds,
            "lag_changes": None if self.origin is None else changes,
            "acked": self.acked.get(own_origin, 0),
            "receive_lag_seconds": self.receive_lag_seconds(now),
            "receive_lag_changes": self.receiver.pending if self.receiver is not None else None,
            "receive_delay_ms": self.receiver.delay_ms if self.receiver is not None else None,
            "alive": alive,
            "phi": self.receiver.failure.phi(now) if receiving and self.receiver is not None else None,
            "unacked_bytes": sender.unacked_bytes if sender is not None else 0,
            "connections": self.connections,
            "errors": dict(self.errors),
            "last_error": None if last_error is None else {"cause": last_error[0], "message": last_error[1]},
            "compression": totals["sent_body_bytes"] / batches if (batches := totals["sent_batch_bytes"]) else None,
            **totals,
        }


class PeerTable:
    """All peers of a node: those configured, those that have connected, and who was turned away.

    Invariant: no more than PEERS_MAX of each, whoever connects.
    """

    def __init__(self, own_region: str, configured: Sequence[PeerAddress]) -> None:
        self.arranged = 0  # how often a ring has said who there is
        self.own_address = ""  # announced to peers
        self.own_scoped = False  # `Hello.scoped`
        self.own_default_user = b""  # `Hello.default_user`
        self.connection_watchers: list[Callable[[], object]] = []  # called when a connection ends or a dial fails
        self._own_region = own_region
        self._peers = [Peer(peer.region, peer.node, peer.address) for peer in configured]
        self._given = {(peer.region, peer.node): peer.address for peer in configured}
        self._gone: Counter[str] = Counter()  # figures of those that were forgotten
        self._strangers: dict[Identity | None, Peer] = {}

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    @property
    def many(self) -> bool:
        """Whether so many peers are in other regions that work for all of them has to be spread over time."""
        return sum(peer.region != self._own_region for peer in self._peers) > FEW_PEERS

    def settle(self, identity: Identity) -> Peer:
        """The peer that a node of this identity is, a new one if need be."""
        candidates = [peer for peer in self._peers if peer.matches(identity)]
        for peer in candidates:
            if peer.node == identity.node:
                return peer
        for peer in candidates:
            if peer.node is None or (peer.receiver is None and peer.sender is None):
                peer.node = identity.node
                return peer
        if len(self._peers) >= PEERS_MAX:
            raise PeerError(
                f"peer {identity} isn't configured, and {PEERS_MAX} peers are known already: restart this node if "
                "most of them are gone",
                cause="too_many",
            )
        # One that was forgotten, as its region was expelled, is reached on the way that was configured for it.
        is_first = all(peer.region != identity.region for peer in self._peers)
        name = None if is_first and (identity.region, identity.node) not in self._given else identity.node
        address = self._given.get((identity.region, name))
        peer = Peer(identity.region, name if address else identity.node, address)
        peer.node = identity.node
        self._peers.append(peer)
        return peer

    def arrange(self, region: str, addresses: Mapping[str, str]) -> None:
        """Know the nodes that a ring of a region names, with the addresses (or "") it has for them.

        Those of the configuration come first: the way there may be another one from here. Nodes that a ring doesn't
        name any more aren't dialled again, whatever was configured.
        """
        near = {peer.node: peer for peer in self._peers if peer.region == region and peer.node is not None}
        for name, address in addresses.items():
            given = self._given.get((region, name))
            if name not in near and (given or address):
                near[name] = Peer(region, name, given)
                self._peers.append(near[name])
        for name, peer in near.items():
            peer.former = name not in addresses
            peer.listed = None if peer.former else peer.given or addresses[name] or None
        self.arranged += 1

    def leave_out(self, region: str) -> None:
        """Stop dialling an expelled region, also at addresses that name no node."""
        for peer in self._peers:
            if peer.region == region:
                peer.former, peer.listed = True, None
        self.arranged += 1

    def readdress(self, configured: Mapping[tuple[str, str | None], str]) -> None:
        """Use these configured addresses, by region and node, for the next dials of the named peers."""
        self._given |= {place: address for place, address in configured.items() if place[1] is not None}
        for peer in self._peers:
            address = None if peer.any_node else configured.get((peer.region, peer.node))
            if address not in (None, peer.given):
                peer.given, peer.listed, peer.attempts = address, None if peer.former else address, 0

    def announced(self) -> dict[str, str]:
        """The addresses that the connected peers have announced, by REGION/NODE."""
        return {str(peer): peer.announced for peer in self._peers if peer.announced and (peer.sender or peer.receiver)}

    def ahead(self, origin: int, held: int) -> bool:
        """Whether anybody who is connected has more of an origin's log than up to `held`, or is the one to write it."""
        there = (peer for peer in self._peers if peer.receiver is not None)
        return any(peer.origin == origin or peer.acked.get(origin, 0) > held for peer in there)

    def holding(self, positions: Mapping[int, int]) -> list[Peer]:
        """The peers that are connected and known to have any of these positions, who has most first."""
        held = [
            (
                sum(peer.origin == origin or peer.acked.get(origin, 0) >= held for origin, held in positions.items()),
                peer,
            )
            for peer in self._peers
            if peer.receiver is not None
        ]
        return [peer for count, peer in sorted(held, key=itemgetter(0), reverse=True) if count]

    def is_congested(self, now: float, region: str) -> bool:
        """Whether the log that this node sends to a region has a backlog."""
        return any(peer.sender.has_backlog(now) for peer in self._peers if peer.region == region and peer.sender)

    def forget_former(self) -> None:
        """Forget the peers that no ring names any more and that are gone."""
        for peer in [peer for peer in self._peers if peer.former and peer.idle]:
            self._peers.remove(peer)
            self._gone.update(_figures(peer))

    def of_stranger(self, identity: Identity | None) -> Peer:
        """Where to count the errors of a connection that ended before its peer was settled."""
        if identity is not None:
            for known in self._peers:
                if known.matches(identity):
                    return known
            if identity in self._strangers or len(self._strangers) < PEERS_MAX:
                return self._strangers.setdefault(identity, Peer(identity.region, identity.node, None))
        return self._strangers.setdefault(None, Peer("unknown", None, None))

    def members(self, own: Identity) -> tuple[str, ...]:
        """The nodes of the own region by configuration, sorted; empty when one has no name there."""
        near = [peer for peer in self._peers if peer.region == own.region and peer.address is not None]
        if any(peer.any_node for peer in near):
            return ()
        return tuple(sorted([own.node, *(peer.node for peer in near if peer.node is not None)]))

    def region_positions(self, origin: int, ring_of: Callable[[str], Ring | None]) -> dict[str, int]:
        """How far each other region has acknowledged the updates of `origin`.

        Where nodes hold some partitions each, of N nodes N - replicas + 1 have to: any so many include one that holds
        a given key.
        """
        rings = {peer.region: ring_of(peer.region) for peer in self._peers if peer.region != self._own_region}
        required = {}
        for region, ring in rings.items():
            if ring is not None:
                nodes = len(ring.data_nodes())
                required[region] = nodes - min(ring.replication_factor, nodes) + 1

        def counts(peer: Peer, ring: Ring | None) -> bool:
            return not peer.former and (ring is None or peer.node is None or peer.node in ring.data_nodes())

        far = [peer for peer in self._peers if peer.region in rings and counts(peer, rings[peer.region])]
        return region_positions(((peer.region, peer.acked.get(origin, 0)) for peer in far), required)

    def totals(self) -> Counter[str]:
        """Figures over all peers since the start; errors as `errors_<cause>`."""
        totals = Counter(self._gone)
        for peer in (*self._peers, *self._strangers.values()):
            totals.update(_figures(peer))
        return totals


def _figures(peer: Peer) -> Counter[str]:
    return peer.totals() + Counter({f"errors_{cause}": number for cause, number in peer.errors.items()})


def called(own_region: str, peer: Peer) -> str:
    """What a node is called here: by its name in the own region, `region/node` elsewhere."""
    return str(peer.node) if peer.region == own_region else f"{peer.region}/{peer.node}"
