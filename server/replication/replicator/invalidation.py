"""Which keys change: told by the nodes that store data to those of their region that cache what was read there.

Sans-I/O; the replication machine drives it. A node without data asks each data node of its region to tell, on the
connection on which it receives that one's log. What is told are hashes of keys, in the order of the data node's log
and from the moment on that the first `Changed` names, which is about everything. It goes as soon as the log has grown,
and at most FRAMES_MAX frames ahead of what the other side has taken in: a cache further behind is reset.

Between nodes without data, each also tells the one that caches a key of what its own clients have written, on the
connection on which it forwards reads: so what is read after a write's answer finds the write.

Invariant: what a cache was told of is without a gap from the `Changed` that was about everything to the end of its
connection.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.errors import PeerError
from everwrite.keys.changes.change_cursor import ChangeCursor
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.effects import CachesChanged, Effect, KeysChanged, SendFrame
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Changed, Message, Watch

__all__ = ["Watching"]

Link = Receiver | Sender

KEYS_MAX: Final = 4096
FRAMES_MAX: Final = 256
# So many are acknowledged at a time.
FRAMES_TAKEN: Final = 64


@dataclass(slots=True)
class _Watcher:
    """A node that is told: how many frames it was sent, and has taken in."""

    link: Link
    stream: ChangeCursor
    sent: int = 0
    taken: int = 0


class Watching:
    """Both sides of the invalidation of caches. `links` are the node's connections by number."""

    def __init__(
        self, membership: Membership, peers: PeerTable, links: Mapping[int, Link], emit: Callable[[Effect], None]
    ) -> None:
        self._membership = membership
        self._peers = peers
        self._links = links
        self._emit = emit
        self._watchers: dict[int, _Watcher] = {}
        # The connections on which this node has asked to be told, and how many frames came there.
        self._told: dict[int, int] = {}
        self._shown: tuple[str, ...] | None = None
        self._ring: Ring | None = None

    # -- what the replicator drives ---------------------------------------------------------------

    def arrange(self) -> None:
        """A connection has come, or the ring is another one: ask who isn't asked yet."""
        if not self._caches:
            return
        for number, link in self._links.items():
            name = self._near(link)
            if isinstance(link, Receiver) and number not in self._told and name in self._data_nodes():
                self._told[number] = 0
                self._send(link, Watch(0))

    def greeted(self, link: Link) -> None:
        """A connection's hello has come."""
        if isinstance(link, Sender) and self._caches and self._near(link) in self._membership.cache_nodes():
            # What it has told on its last connection may not have got here.
            self._emit(KeysChanged("", b"", everything=True))
        self.arrange()

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Take a message that is about changed keys; False when it isn't. Raises PeerError."""
        if isinstance(message, Watch):
            self._watched(link, message)
        elif isinstance(message, Changed):
            self._changed(link, message)
        else:
            return False
        return True

    @property
    def has_watchers(self) -> bool:
        """Whether `flush` has anybody to tell."""
        return bool(self._watchers)

    def flush(self) -> bool:
        """Send the new key changes. Returns whether there were any."""
        return bool(self._watchers) and sum(self._flush(watcher) for watcher in self._watchers.values()) > 0

    def link_lost(self, link: Link) -> None:
        """A connection is over."""
        number = link.session.connection
        watcher = self._watchers.pop(number, None)
        if watcher is not None:
            watcher.stream.close()
        if self._told.pop(number, None) is not None:
            self._emit(KeysChanged(self._near(link), b"", everything=True, lost=True))

    def tell(self, node: str, keys: bytes) -> list[Effect]:
        """Tell a node that caches of keys that were written through this one; the effects."""
        peer = next((peer for peer in self._peers if peer.node == node and self._is_near(peer.region)), None)
        receiver = peer.receiver if peer is not None else None
        if receiver is None or receiver.session.hello is None or receiver.session.connection not in self._links:
            return []  # it forgets everything when it is connected again
        return [
            SendFrame(receiver.session.connection, receiver.session.encode(Changed(keys[at : at + 8 * KEYS_MAX])), True)
            for at in range(0, len(keys), 8 * KEYS_MAX)
        ]

    def note_changes(self, now: float) -> None:
        """At the end of an event: say who caches, if it is others than before."""
        if self._membership.ring is not self._ring:
            self._ring = self._membership.ring
            self.arrange()
        names = self._membership.cache_nodes()
        if not names and self._shown is None:
            return
        own = self._membership.identity.node
        alive = {
            peer.node
            for peer in self._peers
            if peer.node in names and self._is_near(peer.region) and peer.sender is not None
            and (link := peer.receiver) is not None and link.session.hello is not None
            and now < link.failure.suspected_at()
        }  # fmt: skip
        shown = tuple(name for name in names if name == own or name in alive)
        if shown != self._shown:
            self._shown = shown
            self._emit(CachesChanged(shown))

    # -- within -----------------------------------------------------------------------------------

    @property
    def _caches(self) -> bool:
        return self._membership.identity.node in self._membership.cache_nodes()

    def _data_nodes(self) -> frozenset[str]:
        ring = self._membership.ring
        return frozenset(ring.data_nodes()) if ring is not None else frozenset()

    def _is_near(self, region: str) -> bool:
        return region == self._membership.identity.region

    def _near(self, link: Link) -> str:
        """The name of the node of a connection if it is of this region and has said hello, or empty."""
        identity = link.session.identity
        said = link.session.hello is not None and identity is not None and self._is_near(identity.region)
        return identity.node if said and identity is not None else ""

    def _watched(self, link: Link, message: Watch) -> None:
        number = link.session.connection
        store = self._membership.database
        watcher = self._watchers.get(number)
        if not isinstance(link, Sender) or not self._near(link) or store is None:
            raise PeerError(
                f"{link.session.who} subscribed to invalidations, but is in another region",
                cause="illegal_message",
            )
        if (watcher is None) != (message.taken == 0) or (watcher is not None and message.taken > watcher.sent):
            raise PeerError(
                f"{link.session.who} has taken in {message.taken} frames of changed keys, which it wasn't sent",
                cause="illegal_message",
            )
        if watcher is None:
            self._watchers[number] = watcher = _Watcher(link, ChangeCursor(store))
            self._restart(watcher)
            return
        watcher.taken = message.taken
        self._flush(watcher)

    def _changed(self, link: Link, message: Changed) -> None:
        number, name = link.session.connection, self._near(link)
        if len(message.keys) % 8 or not name:
            raise PeerError(f"{link.session.who} sent no hashes of changed keys", cause="illegal_message")
        if isinstance(link, Sender):
            self._emit(KeysChanged("", message.keys))
            return
        if number not in self._told:
            raise PeerError(f"{link.session.who} sent invalidations without a subscription", cause="illegal_message")
        self._emit(KeysChanged(name, message.keys, everything=message.everything))
        self._told[number] += 1
        if self._told[number] % FRAMES_TAKEN == 0:
            self._send(link, Watch(self._told[number]))

    def _restart(self, watcher: _Watcher) -> None:
        watcher.sent += 1
        self._send(watcher.link, Changed(b"", True))

    def _flush(self, watcher: _Watcher) -> bool:
        before = watcher.sent
        while watcher.sent - watcher.taken < FRAMES_MAX:
            if (keys := watcher.stream.next_hashes(KEYS_MAX)) is None:
                self._restart(watcher)
                continue
            if not keys:
                break
            watcher.sent += 1
            self._send(watcher.link, Changed(keys))
        return watcher.sent != before

    def _send(self, link: Link, message: Message) -> None:
        self._emit(SendFrame(link.session.connection, link.session.encode(message), urgent=True))
