"""Whom a node dials, and when: one dial at a time a peer, again after a back-off. Sans-I/O."""

import random
from collections.abc import Callable, Sequence
from typing import Final

from everwrite.server.replication.protocol.effects import Close, Dial
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.settings import ReplicationSettings

__all__ = ["Dialler"]

# Between dials, for each staggered peer: the more nodes there are, the more each new link costs.
STAGGER_SECONDS: Final = 0.125
STAGGER_SECONDS_MAX: Final = 60.0
# Of the dial timeout in a large cluster. Under overload, repeating timed-out handshakes would sustain the overload.
PATIENCE: Final = 4


class Dialler:
    """The dials under way and those to come; `follows` says which peers this node should receive from.

    Any other peer is probed, by a dial that ends after the TLS handshake, for as long as it has `unanswered_since`.

    Invariant: a peer that is dialled has `dialling` and `dial_deadline`, one that waits for its dial `redial_at`.
    """

    def __init__(
        self,
        region: str,
        peers: PeerTable,
        settings: ReplicationSettings,
        rng: random.Random,
        follows: Callable[[Peer], bool],
    ) -> None:
        self._peers = peers
        self._region = region
        self._settings = settings
        self._rng = rng
        self._follows = follows
        self._under_way: dict[int, Peer] = {}
        self._next_connection = 1
        self._stopped = False
        self._first_at: dict[Peer, float] = {}

    def take_number(self) -> int:
        """A number for a connection, dialled or accepted."""
        number = self._next_connection
        self._next_connection += 1
        return number

    def stagger(self, now: float, peers: Sequence[Peer]) -> None:
        """Spread the first dials of these peers. Hundreds of handshakes at once would time out, and be repeated."""
        gap = min(STAGGER_SECONDS * len(peers), STAGGER_SECONDS_MAX / max(1, len(peers)))
        self._first_at = {peer: now + gap * turn for turn, peer in enumerate(self._rng.sample(peers, len(peers)), 1)}

    def timeout(self, peer: Peer) -> float:
        """How many seconds a dial of the peer may take."""
        return self._settings.dial_timeout * (PATIENCE if peer.region != self._region and self._peers.many else 1)

    def arrange(self, now: float) -> None:
        """Dial the peers that this node follows or probes and has no connection with, and no others."""
        for peer in self._peers:
            if not self._wants(peer):
                peer.redial_at = None
            elif not self._stopped and peer.receiver is None and peer.dialling is None and peer.redial_at is None:
                peer.redial_at = max(now, self._first_at.get(peer, now))
                if peer.last_heard is not None:
                    peer.last_heard = now  # its log has come through a gateway so far

    def schedule(self, now: float, peer: Peer) -> None:
        """The connection, or the attempt to make one, has ended: plan the next."""
        if not self._stopped and self._wants(peer):
            peer.redial_at = now + peer.backoff(self._settings, self._rng)
            if peer.unanswered_since is None and peer.retry_soon:
                peer.unanswered_since = now  # a flapping link spends most of its time in the back-off

    def hurry(self, now: float, peer: Peer) -> None:
        """The peer is there: don't sit out the back-off."""
        if peer.redial_at is not None and peer.retry_soon:
            peer.redial_at = max(now, self._first_at.get(peer, now))

    def probe(self, now: float, peer: Peer, *, since: float) -> None:
        """Test the link to a peer that has given no answer `since` then, unless that is being done anyway."""
        if peer.receiver is None and peer.unanswered_since is None and peer.address is not None:
            peer.unanswered_since = max(since, self._first_at.get(peer, since))
            self.arrange(now)

    def retry(self, now: float, peer: Peer, patience: float) -> None:
        """The peer's region is back: end the back-off, and give a dial under way only `patience` seconds in all.

        That happens once in each outage. Under overload the dial is merely slow, and repeating it would add to that.
        """
        self.hurry(now, peer)
        if peer.dial_deadline is not None and not peer.is_retried:
            peer.attempts, peer.is_retried = 0, True
            peer.dial_deadline = min(peer.dial_deadline, max(now, peer.dialled_at + patience))

    def answered(self, peer: Peer) -> bool:
        """A dial has succeeded. Returns whether its connection is to be used."""
        peer.unanswered_since, peer.is_retried = None, False
        if peer.probed and not self._follows(peer):
            peer.note_probe()
            return False
        return True

    def _wants(self, peer: Peer) -> bool:
        return peer.address is not None and (peer.unanswered_since is not None or self._follows(peer))

    def ended(self, connection: int) -> Peer | None:
        """A dial has succeeded or failed: whom it was for, None when it isn't wanted any more."""
        peer = self._under_way.pop(connection, None)
        if peer is not None:
            peer.dialling = peer.dial_deadline = None
            peer.retry_soon = True
        return peer

    def expire(self, now: float) -> list[tuple[Peer, Close]]:
        """Give up the dials that take too long."""
        late = [(n, p) for n, p in self._under_way.items() if p.dial_deadline is not None and p.dial_deadline <= now]
        for connection, peer in late:
            del self._under_way[connection]
            peer.dialling = peer.dial_deadline = None
        return [(peer, Close(connection, "the dial has timed out")) for connection, peer in late]

    def due(self, now: float) -> list[Dial]:
        """Begin the dials whose time has come."""
        dials = []
        for peer in self._peers:
            if peer.redial_at is not None and peer.redial_at <= now and peer.address is not None:
                peer.redial_at = None
                peer.dialling = self.take_number()
                peer.dial_deadline = now + self.timeout(peer)
                peer.dialled_at, peer.probed = now, not self._follows(peer)
                peer.unanswered_since = now if peer.unanswered_since is None else peer.unanswered_since
                self._under_way[peer.dialling] = peer
                dials.append(Dial(peer.dialling, peer.next_address()))
        return dials

    def stop(self) -> list[Close]:
        """Dial nobody any more."""
        self._stopped = True
        closes = [Close(connection, "stopping") for connection in self._under_way]
        for connection in list(self._under_way):
            self.ended(connection)
        for peer in self._peers:
            peer.redial_at = None
        return closes

    def next_time(self) -> float | None:
        """When `expire` or `due` has something to do."""
        times = [at for peer in self._peers for at in (peer.redial_at, peer.dial_deadline) if at is not None]
        return min(times, default=None)
