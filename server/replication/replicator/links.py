"""The lifetime of peer connections: dials, refusals, goodbyes and the errors of each peer. Sans-I/O."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from everwrite.api.database import Database
from everwrite.server.replication.protocol.catchup.saved_resyncs import SavedResyncs
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.effects import (
    Close,
    Log,
    Monitored,
    SendFrame,
)
from everwrite.server.replication.protocol.forwards import Forwards
from everwrite.server.replication.protocol.identity.expulsions import consequences
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import (
    Goodbye,
)
from everwrite.server.replication.replicator.data_path import DataPath
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.topology.gateways import STANDBY


@dataclass(eq=False, repr=False)
class Links:
    """Opens and ends the connections in `path.links`. `on_lost` is called before one is removed."""

    store: Database
    identity: Identity
    settings: ReplicationSettings
    path: DataPath
    peers: PeerTable
    peer_of: dict[int, Peer]  # by connection
    dialler: Dialler
    region: Region
    forwards: Forwards
    on_lost: Callable[[float, Receiver | Sender], None]
    resyncs: SavedResyncs

    def __post_init__(self) -> None:
        self.near_settings = self.settings.within_region()
        self._monitors: dict[int, int] = {}  # the connections that get busy signals, by that of their peer's `Sender`

    def settings_for(self, identity: Identity) -> ReplicationSettings:
        """The settings of a link with this peer."""
        return self.near_settings if identity.region == self.identity.region else self.settings

    def check_dials(self, now: float) -> None:
        """Time out pending dials, and start those that are due."""
        self.peers.forget_former()
        for peer in self.peers:
            peer.transfers.expire(now)
        self.resyncs.retain(now, [peer.transfers.saved_as for peer in self.peers if peer.transfers.resync is not None])
        for peer, close in self.dialler.expire(now):
            self.path.effects.append(close)
            self.unreachable(now, peer, f"no answer within {now - peer.dialled_at:.2g} s")
        self.path.effects.extend(self.dialler.due(now))

    def unreachable(self, now: float, peer: Peer, reason: str) -> None:
        """Record a failed dial, and schedule the next."""
        self.note_error(now, peer, "unreachable", f"can't connect to peer {peer} at {peer.address}: {reason}")
        self.dialler.schedule(now, peer)
        for watcher in self.peers.connection_watchers:
            watcher()

    def accept_monitor(self, now: float, link: Receiver | Sender) -> None:
        """Hand a connection over to the shell, for as long as its peer follows this node's log."""
        session = link.session
        senders = (peer.sender for peer in self.peers)
        sender = next((each for each in senders if each and each.session.identity == session.identity), None)
        self.drop(now, link)
        if sender is None or session.identity is None:
            self.path.effects.append(Close(session.connection, "only a connected node gets busy signals"))
            return
        self._close_monitor(sender.session.connection)
        self._monitors[sender.session.connection] = session.connection
        self.path.effects.append(Monitored(session.connection, session.identity.region != self.identity.region))

    def _close_monitor(self, connection: int) -> None:
        if (monitor := self._monitors.pop(connection, None)) is not None:
            self.path.effects.append(Close(monitor, "its peer no longer monitors this node on it"))

    def take_goodbye(self, now: float, link: Receiver | Sender, message: Goodbye) -> None:
        """End a connection that its peer has closed."""
        peer = self.peer_of.get(link.session.connection)
        text = f"{link.session.who} has closed the connection: {message.message}"
        if peer is not None and message.cause != STANDBY:
            self.note_error(now, peer, f"peer_{message.cause}", text)
            peer.retry_soon = message.cause == "stopping"
        self.path.effects.extend([Close(link.session.connection, text), *consequences(message)])
        self.drop(now, link)

    def refuse(self, now: float, link: Receiver | Sender, cause: str, message: str, *, quiet: bool = False) -> None:
        """End a connection, tell the peer why, count it, log it once a peer and cause."""
        session = link.session
        peer = self.peer_of.get(session.connection)
        if peer is None:
            peer = self.peers.of_stranger(session.identity)
        if quiet:
            peer.errors[cause] += 1
        else:
            self.note_error(now, peer, cause, message)
        if isinstance(link, Receiver) and cause != "timeout":
            peer.retry_soon = False
        self.close(now, link, cause, message)

    def close(self, now: float, link: Receiver | Sender, cause: str, message: str) -> None:
        """Send a goodbye and end the connection, without counting an error."""
        self.path.effects.append(
            SendFrame(link.session.connection, link.session.encode(Goodbye(cause, message[:1000])))
        )
        self.path.effects.append(Close(link.session.connection, message))
        self.drop(now, link)

    def drop(self, now: float, link: Receiver | Sender) -> None:
        """Forget a connection and, if this node dialled it, plan the next dial."""
        connection = link.session.connection
        self._close_monitor(connection)
        self.on_lost(now, link)
        self.path.remove(link)
        peer = self.peer_of.pop(connection, None)
        self.forwards.link_lost(connection)
        if isinstance(link, Sender):
            if peer is not None and peer.sender is link:
                link.suspend(now)
                peer.retire_sender()
            else:
                link.close()
        elif peer is not None and peer.receiver is link:
            self.region.link_lost(now, link)
            peer.last_heard = link.session.heard_at
            peer.retire_receiver()
            self.dialler.schedule(now, peer)
        for watcher in self.peers.connection_watchers:
            watcher()

    def note_error(self, now: float, peer: Peer, cause: str, message: str) -> None:
        """Count a peer's error, and log it unless it repeats."""
        if peer.note_error(cause, message, now, self.settings.log_repeat_interval):
            self.log(logging.WARNING, cause, message, peer=str(peer), count=peer.errors[cause])

    def log(self, level: int, event: str, message: str, **fields: Any) -> None:
        """Emit a log record."""
        self.path.effects.append(Log(level, event, message, fields))
