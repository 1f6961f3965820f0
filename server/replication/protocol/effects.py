"""What the replication machine asks its shell to do.

The machine never performs I/O, reads a clock or draws from a global random source: each of its
methods takes `now` and returns a list of these. A shell (transport.py with pump.pyx, the simulator in
tests) performs them in order.
"""

from typing import Any

import msgspec

from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.wire.messages import Forward, Forwarded, Preceding

__all__ = [
    "Acknowledged",
    "Answered",
    "CachesChanged",
    "Close",
    "Delivered",
    "Dial",
    "DialMonitor",
    "Effect",
    "Fail",
    "ForwardAnswered",
    "ForwardLost",
    "ForwardReceived",
    "KeysChanged",
    "LeadersChanged",
    "Log",
    "Monitored",
    "Persist",
    "PubSubReceived",
    "RegionChanged",
    "Resolve",
    "Resume",
    "RingChanged",
    "Save",
    "SendFrame",
    "SetTimer",
]


class Dial(msgspec.Struct, frozen=True):
    """Open a connection to `address` ("host:port"); then call `dialled` or `dial_failed` with `connection`."""

    connection: int
    address: str


class DialMonitor(msgspec.Struct, frozen=True):
    """While `connection` lasts, receive the busy signals of its peer from `address`, and call `peer_busy` for them.

    `far`: the peer is in another region.
    """

    connection: int
    address: str
    far: bool


class Monitored(msgspec.Struct, frozen=True):
    """This accepted connection is a monitor connection until its `Close`; the replicator no longer reads it.

    `far`: its peer is in another region.
    """

    connection: int
    far: bool


class SendFrame(msgspec.Struct, frozen=True):
    """Send these bytes on the connection, after what was sent before.

    `urgent`: ahead of bulk data that waits, but never of the connection's first one, the hello. Urgent frames of one
    `series` keep their order; where that has long ones, others get ahead of them.
    """

    connection: int
    data: bytes
    urgent: bool = False
    series: int | None = None


class Delivered(msgspec.Struct, frozen=True):
    """Call `Outbox.delivered`: the peer has read bulk data up to `position`. 0: its hello accepts fragments."""

    connection: int
    position: int


class Close(msgspec.Struct, frozen=True):
    """Send what is queued (for a bounded time), then close; `disconnected` need not be called for it."""

    connection: int
    reason: str


class SetTimer(msgspec.Struct, frozen=True):
    """Call `timer(now)` once `now` has reached `at` (seconds). Replaces the timer set before; None: no timer."""

    at: float | None


class Persist(msgspec.Struct, frozen=True):
    """Call `store.commit()`, then `persisted(now)`. At most one is under way."""


class Save(msgspec.Struct, frozen=True):
    """Call `storage.save(data)` off the event loop, then `saved(now, storage, error)`. One a storage is under way."""

    storage: RingFile
    data: bytes


class Resume(msgspec.Struct, frozen=True):
    """More received messages wait on this connection: let others run, then call `resume(now, connection)`."""

    connection: int


class Resolve(msgspec.Struct, frozen=True):
    """The wait `token` is over: `regions` other regions hold what it waited for."""

    token: int
    regions: int


class Answered(msgspec.Struct, frozen=True):
    """The question `token` is over: `received` replicas have answered, and what they knew more is in the store."""

    token: int
    received: int


class RegionChanged(msgspec.Struct, frozen=True):
    """What this node knows of its region's data nodes; sent when one of these changes.

    `members` are their names, the first one this node (also when it stores nothing), the others sorted. `alive` says
    of each whether it can take part in a quorum now, `acked` up to which timestamp it durably holds this node's own
    updates (2**64 - 1 of this node itself). While `recovering` this node may lack what it has once acknowledged, and
    can't take part in a quorum itself.
    """

    members: tuple[str, ...]
    alive: tuple[bool, ...]
    acked: tuple[int, ...]
    recovering: bool = False

    @property
    def living(self) -> int:
        """How many of them are alive."""
        return sum(self.alive)


class Acknowledged(msgspec.Struct, frozen=True):
    """A node of the region durably holds this node's updates up to `timestamp`; see `RegionChanged.acked`."""

    node: str
    timestamp: int


class RingChanged(msgspec.Struct, frozen=True):
    """The ring of this node's region is another one, or this node is through with filling other partitions.

    `filled` are those that it holds and has what was ever acknowledged of.
    """

    ring: Ring
    filled: frozenset[int]


class LeadersChanged(msgspec.Struct, frozen=True):
    """Who leads the region's partitions, which are given as bit masks. Unless `leased`, the region has no leaders.

    Each of these masks of this node is a subset of the one before. `tenure`: no other node can have led them since
    this node was elected; a reply that is held when its partition leaves this mask must not be sent. `valid`: the
    lease is valid, before `until` (seconds) only, so held replies may be sent. `leading`: commands may run, with
    timestamps below `ceiling`. `catching_up`: they must ask a majority first.

    `leaders`: the partitions of each other leader. `relays`: those whose leader this node cannot reach, by a node that
    can. `tenures`: (node, origin, start) of each leader's newest tenure.
    """

    leased: bool = False
    tenure: int = 0
    valid: int = 0
    leading: int = 0
    catching_up: int = 0
    until: float = 0.0
    ceiling: int = 0
    leaders: tuple[tuple[str, int], ...] = ()
    relays: tuple[tuple[str, int], ...] = ()
    tenures: tuple[tuple[str, int, int], ...] = ()

    def without(self, partitions: int) -> LeadersChanged:
        """The same, after the end of this node's tenure of `partitions`."""
        masks = {name: getattr(self, name) & ~partitions for name in ("tenure", "valid", "leading", "catching_up")}
        return msgspec.structs.replace(self, **masks)


class CachesChanged(msgspec.Struct, frozen=True):
    """The nodes of the region that store nothing, and so cache, are others: those in the ring that are alive, sorted.

    This node is among them if it is one.
    """

    nodes: tuple[str, ...]


class KeysChanged(msgspec.Struct, frozen=True):
    """These keys have changed (8 bytes each, from `ChangeCursor.next_hashes`), or with `everything` any may have.

    `node`: the data node that tells of all changes of its log, from here on if it is everything; unless it is `lost`,
    then it tells no more. Empty: another node tells what it has written, or that it may have.
    """

    node: str
    keys: bytes
    everything: bool = False
    lost: bool = False


class ForwardReceived(msgspec.Struct, frozen=True):
    """Another node of the region has forwarded requests: carry them out, and call `forwards.answer`."""

    connection: int
    forward: Forward


class ForwardAnswered(msgspec.Struct, frozen=True):
    """Answers to requests that were forwarded on `connection`: all that come, unless `answer.more`."""

    connection: int
    answer: Forwarded


class ForwardLost(msgspec.Struct, frozen=True):
    """The requests of this number get no answer (any more). `sent`: they may have been carried out."""

    number: int
    sent: bool


class PubSubReceived(msgspec.Struct, frozen=True):
    """Pub/sub messages (kind, channel, payload) for this node's clients; empty when only subscriptions changed."""

    messages: list[tuple[int, bytes, bytes]]
    preceding: Preceding | None = None


class Log(msgspec.Struct, frozen=True):
    """Something an operator wants to know. `level` is a level of `logging`; `event` a short fixed name."""

    level: int
    event: str
    message: str
    fields: dict[str, Any] = msgspec.field(default_factory=dict)


class Fail(msgspec.Struct, frozen=True):
    """The local store can't go on (a failed write or sync, damage): stop serving, exit code not 0."""

    error: Exception


Effect = (
    Dial
    | DialMonitor
    | Monitored
    | SendFrame
    | Delivered
    | Close
    | SetTimer
    | Persist
    | Save
    | Resume
    | Resolve
    | Answered
    | RegionChanged
    | Acknowledged
    | RingChanged
    | LeadersChanged
    | CachesChanged
    | KeysChanged
    | ForwardReceived
    | ForwardAnswered
    | ForwardLost
    | PubSubReceived
    | Log
    | Fail
)
