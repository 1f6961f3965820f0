"""The upkeep of established peer links: heartbeats, timeouts, and the origins that each link carries. Sans-I/O."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.clock_watch import ClockWatch
from everwrite.server.replication.protocol.effects import (
    SendFrame,
)
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import (
    Ask,
    Message,
    Reroute,
    Resync,
    Want,
)
from everwrite.server.replication.replicator.data_path import DataPath
from everwrite.server.replication.replicator.links import Links
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.topology.backfills import Backfills
from everwrite.server.replication.replicator.topology.gateways import STANDBY, Gateways
from everwrite.server.replication.replicator.topology.relays import Relays
from everwrite.server.replication.replicator.topology.rests import Rests

STALL_SECONDS: Final = 1.0
# In heartbeat intervals between regions: a link that is silent for so long counts as lost, before it is closed.
SILENT_BEATS: Final = 2.5
# Of the region's heartbeat interval: how early a heartbeat to another region may leave.
EARLY_PART: Final = 0.9


@dataclass(eq=False, repr=False)
class LinkDriver:
    """Steps the `Sender` or `Receiver` of a link, and sends the frames that it returns."""

    settings: ReplicationSettings
    path: DataPath
    links: Links
    region: Region
    gateways: Gateways
    backfills: Backfills
    relays: Relays
    rests: Rests
    tenures: Tenures | None
    on_silence: Callable[[float, Receiver | Sender, bool], None]  # told whether a link's heartbeats are overdue
    clock: ClockWatch | None
    guard: Callable[..., Any]  # runs a step, and hands its errors to `Replicator.fail`

    def check_links(self, now: float, *, beat: bool, idle: bool = False) -> None:
        """Run the timers of the links. `idle` skips rearranging the local ones.

        `beat` sends the heartbeats of the region, and with them all that would be due before the next ones.
        """
        for link in self.rests.shortened(self.path.links.values()) if self.rests.changed else ():
            self.heartbeat(now, link)
        near, rests = self.links.near_settings, self.rests.agreed
        soon = now + EARLY_PART * near.heartbeat_interval * beat
        for connection, link in list(self.path.links.items()):
            due_at = link.session.due_at(link.settings) + rests.get(connection, 0.0)
            early = beat and (link.settings is near or due_at <= soon)
            if early or due_at <= now or (link.flush_at if isinstance(link, Sender) else link.settle_at) <= now:
                self._check(now, link, beat=early, idle=idle)

    def _check(self, now: float, link: Receiver | Sender, *, beat: bool, idle: bool) -> None:
        session = link.session
        if session.connection not in self.path.links:
            return
        # If this node's own heartbeat is overdue, it was stalled, and those of the peer may be waiting in the socket.
        rest = self.rests.agreed.get(session.connection, 0.0)
        stall = now - session.heartbeat_at - link.settings.heartbeat_interval - rest
        if self.settings.busy_timeout and session.hello is not None and stall > STALL_SECONDS:
            session.excuse(now, stall)
        if stall <= link.settings.heartbeat_interval:
            silent_at = session.heard_at + SILENT_BEATS * self.settings.heartbeat_interval + rest
            if link.settings is self.links.near_settings and isinstance(link, Receiver) and session.hello is not None:
                silent_at = link.failure.suspected_at()
            self.on_silence(now, link, silent_at <= now)
        # The sums are those of `due_at`, to the last bit: else a timer could come and find nothing due.
        if session.heard_at + self.settings.dead_after + rest <= now:
            self.links.refuse(now, link, "timeout", f"{session.who} was silent for {now - session.heard_at:.1f} s")
            return
        if session.hello is None:
            return
        if beat or session.heartbeat_at + link.settings.heartbeat_interval + rest <= now:
            session.heartbeat_at = now
            # Within a region, failure detectors watch only the heartbeats of senders.
            watched = isinstance(link, Sender) or link.settings is not self.links.near_settings
            if watched or session.heartbeat_sent_at + self.settings.heartbeat_interval <= now:
                self.heartbeat(now, link)
            # Links to other regions have few beats, and these may never coincide with a review.
            if not (idle and link.settings is self.links.near_settings) and not self.arrange(now, link):
                return
        if isinstance(link, Receiver) and link.settle_at <= now:
            self.guard(now, link, lambda: self.path.send(link, link.settle(now)))
            self.path.drain(now, link)
        if isinstance(link, Sender):
            if link.flush_at <= now:
                self.path.flush(now, link)
        elif (peer := self.links.peer_of.get(session.connection)) is not None:
            peer.last_heard = session.heard_at
            if now - session.opened_at >= self.settings.backoff_max:
                peer.attempts = 0

    def is_silent(self, now: float, region: str) -> bool:
        """Whether this node has links with a region, and each of them has missed two heartbeats."""
        links = (link for link in self.path.links.values() if (it := link.session.identity) and it.region == region)
        heard_at = max((link.session.heard_at + self.rests.seconds(link) for link in links), default=now)
        return now > heard_at + 2 * self.settings.heartbeat_interval

    def arrange(self, now: float, link: Receiver | Sender) -> bool:
        """Let a link carry what it should, or end it when this node doesn't follow the peer; False when it is over."""
        session = link.session
        peer = self.links.peer_of[session.connection]
        if isinstance(link, Sender):
            self.guard(now, link, self._carry, now, link)
        elif self.gateways.follows(peer) and not self.links.forwards.is_retiring(session.connection):
            self.relays.arrange(now, peer, link)
            frame = link.remind(self.path.committed) if self.gateways.anywhere else None
            self.path.send(link, [frame] if frame is not None else [])
        elif peer.former or self.links.forwards.retire(now, session.connection):
            self.links.close(now, link, STANDBY, "another node of its region follows this node")
        return session.connection in self.path.links

    def handle(self, now: float, link: Receiver | Sender, message: Message) -> bool:
        """Let a link take a message. Returns False if the link has ended."""
        if isinstance(link, Receiver):
            if type(message) is Resync:
                self.log_resync(link, f"starts a full resync: {message.reason}")
            self.path.send(link, link.handle(message))
            return True
        if type(message) is Ask:
            self._send_answer(now, link, message.number, link.handle(now, message))
        else:
            self.path.send(link, link.handle(now, message))
        if type(message) in (Want, Reroute) and not self.arrange(now, link):
            return False
        if link.flush_at <= now:
            self.path.flush(now, link)
        return True

    def send_held(self, now: float, link: Receiver | Sender) -> None:
        """Go on with one message that a link has held back."""
        if isinstance(link, Sender):
            self._send_answer(now, link, *link.next_held(now))
        else:
            self.gateways.note_source(link)
            self.path.send(link, link.next_held())
            if self.gateways.passes_on and self.gateways.note_batch(link):
                self.path.steady = False

    def send_parts(self, now: float, link: Sender) -> None:
        """Go on with the large states that a link is answering with. An error ends the link."""
        self.guard(now, link, self._send_parts, now, link)

    def _send_parts(self, now: float, link: Sender) -> None:
        number, frames = link.next_parts(now)
        if number is None:
            self.path.send(link, frames)
        else:
            self._send_answer(now, link, number, frames)
        if link.session.connection in self.path.links:
            self.path.drain(now, link)

    def announce_complete(self, now: float) -> None:
        """Tell the peers at once that the completeness of this node has changed."""
        for link in self.path.links.values():
            if isinstance(link, Sender) and link.session.hello is not None:
                self.heartbeat(now, link)

    def _send_answer(self, now: float, link: Sender, number: int, frames: list[bytes]) -> None:
        if self.tenures is not None and self.tenures.gate.holds(now, link, frames, number):
            return
        self.path.effects.extend(
            [SendFrame(link.session.connection, frame, urgent=True, series=number) for frame in frames]
        )

    def heartbeat(self, now: float, link: Receiver | Sender) -> None:
        """Send a heartbeat ahead of queued frames."""
        link.session.heartbeat_at = link.session.heartbeat_sent_at = now
        self.path.effects.append(SendFrame(link.session.connection, self.heartbeat_frame(link), urgent=True))

    def heartbeat_frame(self, link: Receiver | Sender) -> bytes:
        """The encoded heartbeat for a link."""
        pending = link.pending() if isinstance(link, Sender) else 0
        rest_ms = 0 if link.settings is self.links.near_settings else self.rests.offer(link)
        reaches = self.rests.abridge(link, self.gateways.reaches(link))
        pace, is_far = self.path.pace, link.settings is not self.links.near_settings
        slowdown = 0 if pace is None else pace.announced(link.session.heartbeat_at, of_region=is_far)
        return link.session.heartbeat(
            self.links.store, pending, self.region.complete, reaches, self.unconfirmed_ms(), rest_ms, slowdown
        )

    def note_slowdown(self, now: float, link: Receiver | Sender, slowdown: int) -> None:
        """Take the slowdown in a peer's heartbeat."""
        if link.settings is self.links.near_settings:
            if self.path.pace is not None and link.session.identity is not None:
                self.path.pace.note_neighbour(now, link.session.identity.node, slowdown)
        elif isinstance(link, Sender) and link.throttle is not None:
            link.throttle.note_receiver(slowdown)

    def unconfirmed_ms(self) -> int:
        """The step of the wall clock that awaits confirmation."""
        return self.clock.unconfirmed_ms() if self.clock is not None else 0

    def _carry(self, now: float, link: Sender) -> None:
        link.set_eager(self.gateways.is_eager(link))
        self.drive(link, link.carry, now, self.backfills.selection(now, link))

    def drive(self, link: Sender, step: Callable[..., list[bytes]], *arguments: Any) -> None:
        """Send what a step of a stream gives, and say so when that begins with whole states."""
        resyncs = link.resyncs
        self.path.send(link, step(*arguments))
        if link.resyncs > resyncs:
            self.log_resync(link)

    def log_resync(self, link: Receiver | Sender, what: str = "is far behind: it gets a full resync") -> None:
        """Log that a full resync begins on a link."""
        self.links.log(logging.WARNING, "resync", f"{link.session.who} {what}", peer=str(link.session.identity))
