"""The handshake of a peer connection, from its certificate to the start of the log stream. Sans-I/O."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from everwrite.api.database import Database
from everwrite.errors import PeerError
from everwrite.server.common.settings.version import RELEASE
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.cluster_version import ClusterVersion
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.effects import (
    Delivered,
    DialMonitor,
)
from everwrite.server.replication.protocol.identity.origin_clashes import check_agreement
from everwrite.server.replication.protocol.identity.rollback_guard import OwnLog, SoleProcesses
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.protocol import Identity, Role, State, check_greeting
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.ring.placement_agreement import PlacementAgreement
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import (
    Hello,
    Refetched,
)
from everwrite.server.replication.replicator.data_path import DataPath
from everwrite.server.replication.replicator.link_driver import LinkDriver
from everwrite.server.replication.replicator.links import Links
from everwrite.server.replication.replicator.repair.bootstrap import Filling
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.state_recording import StateRecording
from everwrite.server.replication.replicator.topology.gateways import Gateways
from everwrite.server.replication.replicator.topology.log_order import LogOrder
from everwrite.server.replication.replicator.topology.relays import Relays


@dataclass(eq=False, repr=False)
class Handshake:
    """Exchanges and checks hellos. `on_positions` gets each one that passes."""

    store: Database
    identity: Identity
    software: str
    settings: ReplicationSettings
    path: DataPath
    peers: PeerTable
    dialler: Dialler
    links: Links
    driver: LinkDriver
    membership: Membership
    version: ClusterVersion
    placement: PlacementAgreement
    own_log: OwnLog
    gateways: Gateways
    relays: Relays
    filling: Filling
    fill_horizon: FillHorizon
    recording: StateRecording
    log_order: LogOrder
    tenures: Tenures | None
    checks: list[Callable[[Hello], None]]
    on_positions: Callable[[float, Peer, Hello], None]

    def __post_init__(self) -> None:
        self._processes = SoleProcesses(self.path.links, self.driver.rests.seconds)

    def accepted(self, now: float, identity: Identity) -> int:
        """Add the link of a peer that has connected. Returns the connection's number."""
        connection = self.dialler.take_number()
        session = Session(connection, Role.SENDER, identity, now)
        for old in list(self.path.links.values()):
            ungreeted = old.session.hello is None and old.session.state is not State.REFETCHING
            if ungreeted and old.session.role is Role.SENDER and old.session.identity == identity:
                self.links.refuse(now, old, "replaced", f"peer {identity} has connected anew", quiet=True)
        self.path.add(Sender(session, self.store, self.links.settings_for(identity)))
        return connection

    def dialled(self, now: float, connection: int, peer: Peer, identity: Identity) -> None:
        """Add the link of a successful dial, check its certificate, and send the hello."""
        self.links.peer_of[connection] = peer
        session = Session(connection, Role.RECEIVER, identity, now)
        receiver = Receiver(
            session, self.store, self.links.settings_for(identity), peer.level, self.fill_horizon,
            apply_states=self.recording.applier, on_blocked=self.log_order.blocked,
        )  # fmt: skip
        peer.receiver = receiver
        self.path.add(receiver)
        try:
            peer.check_certificate(identity, self.identity.cluster)
            peer.node = identity.node
        except PeerError as error:
            self.links.refuse(now, receiver, error.cause, str(error))
            return
        receiver.route = self.relays.first_route(peer, connection)
        receiver.begin(self._send_hello(receiver), self.membership.wanted(), receiver.route)

    def greet(self, now: float, link: Receiver | Sender, hello: Hello) -> None:
        """Take a peer's hello. Raises PeerError if the peer is refused."""
        session = link.session
        assert session.identity is not None
        members = self.membership.configured_members()
        check_greeting(hello, session, self.own_log, self.identity, members, self.settings.max_clock_drift_ms)
        self._processes.check(now, hello)
        check_agreement(hello, self.peers, self.store.applied)
        self.version.check(now, link, hello)
        for check in self.checks:
            check(hello)
        if self.placement.check(hello, dialled=isinstance(link, Receiver)):
            for other in [each for each in self.path.links.values() if each is not link]:
                self.links.close(now, other, "placement_changed", "this node has adopted another placement rule")
        self.membership.residency.check(hello)
        session.accept_hello(hello)
        self.path.effects.append(Delivered(session.connection, 0))
        if isinstance(link, Sender):
            peer = self.peers.settle(session.identity)
            if peer.sender is not None:
                self.links.refuse(now, peer.sender, "replaced", f"{session.who} has connected anew", quiet=True)
            peer.sender = link
            self.links.peer_of[session.connection] = peer
            self._send_hello(link)
            self._introduce(now, link, peer, hello)
            self.on_positions(now, peer, hello)
            peer.transfers.keep_in(self.links.resyncs, f"{hello.region}/{hello.node}")
            commit_rules = None if self.tenures is None else self.tenures.commit_rules(link)
            link.greeted(hello, peer.transfers, commit_rules, self.membership.residency.stream_filters(hello.region))
            link.set_eager(self.gateways.is_eager(link))
            self.driver.drive(link, link.begin, now, self.gateways.selection(now, link), self.path.backlog)
            if peer.region == self.identity.region:  # not urgent: it mustn't overtake the ring that it speaks of
                self.path.send(link, [self.driver.heartbeat_frame(link)])
            self.dialler.hurry(now, peer)
        else:
            peer = self.links.peer_of[session.connection]
            peer.connections += 1
            # A late acknowledgement of the previous process would vouch for writes that this one may lack.
            old = peer.sender
            if old is not None and old.session.identity == session.identity and peer.origin != hello.origin:
                self.links.refuse(now, old, "replaced", f"{session.who} has restarted", quiet=True)
            self.on_positions(now, peer, hello)
            self._introduce(now, link, peer, hello)
            told = {"peer": str(peer), "protocol": hello.protocol, "software": hello.software}
            self.links.log(logging.INFO, "peer_connected", f"receiving the log of {session.who}", **told)
            if self.settings.busy_timeout and peer.address is not None:
                self.path.effects.append(
                    DialMonitor(session.connection, peer.address, peer.region != self.identity.region)
                )

    def answer_opening(self, session: Session, previous: tuple[int, int]) -> Refetched:
        """Answer a peer that is opening its store. Raises PeerError if it is of another cluster."""
        if (peer := session.identity) is None or peer.cluster != self.identity.cluster:
            raise PeerError(f"{session.who} has a certificate of another cluster", cause="wrong_cluster")
        held = {origin: at for origin, at in self.store.applied.items() if origin >> 16 == previous[0] >> 16}
        is_sole = self._processes.is_sole((peer.region, peer.node), previous)
        return Refetched(False, applied=held, source="/".join(self.identity[1:]) if is_sole else "")

    def _introduce(self, now: float, link: Receiver | Sender, peer: Peer, hello: Hello) -> None:
        self.version.greeted(link)
        self.membership.greeted(now, link, hello)
        self.membership.residency.greeted(link)
        if self.tenures is not None:
            self.tenures.greeted(link)
        self.filling.greeted(peer)

    def _send_hello(self, link: Receiver | Sender) -> Mapping[int, int]:
        store, session = self.store, link.session
        applied = dict(self.path.committed)
        # Own updates beyond the last commit aren't to be sent back to their author.
        applied[store.origin] = max(applied.get(store.origin, 0), store.applied.get(store.origin, 0))
        if not applied[store.origin]:
            del applied[store.origin]
        ring = self.membership.greeting()
        frame = session.greeting(
            self.identity, store, applied, self.software, ring, link.route, self.driver.unconfirmed_ms(),
            self.placement.greeting(), self.peers.own_address, self.peers.own_scoped,
            residency=self.membership.residency.greeting(), versions=(RELEASE, self.version.current),
            runs=self.own_log.unstable_runs(), default_user=self.peers.own_default_user,
        )  # fmt: skip
        self.path.send(link, [frame])
        return applied
