"""The rules of one replication connection: its states, and the checks of a hello. `Session` applies them.

The node that dials is the receiver of the other's log, the node that accepts is its sender; a pair
of nodes has one connection each way. What may happen in which state is the table `TRANSITIONS`,
after h11: an event that the table doesn't list is an error, and its type says whose: `PeerError`
for a message that the peer should not have sent, `LocalProtocolError` for a step that this node
should not have taken.
"""

import enum
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.errors import PeerError
from everwrite.server.replication.protocol.identity.expulsions import check_expelled
from everwrite.server.replication.protocol.wire.messages import (
    PROTOCOL_VERSION,
    Ack,
    Answer,
    Ask,
    Backfill,
    Backfilling,
    Batch,
    Changed,
    Commits,
    Forward,
    Forwarded,
    Goodbye,
    Heartbeat,
    Hello,
    KeyState,
    LeaseGrant,
    LeaseRequest,
    LinkNews,
    Message,
    Monitor,
    PartsTaken,
    Probe,
    Published,
    PublishedAck,
    Pull,
    Receipt,
    Reconcile,
    Reconciling,
    Refetch,
    Relayed,
    Reroute,
    ResidencyNews,
    Resync,
    ResyncEnd,
    RingNews,
    RingState,
    RingVote,
    RouteCounts,
    Subscriptions,
    SubscriptionsAck,
    Taken,
    TenureNews,
    VersionNews,
    Want,
    Watch,
    WatchRoutes,
)

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.identity.rollback_guard import OwnLog
    from everwrite.server.replication.protocol.session import Session

__all__ = [
    "TRANSITIONS",
    "Identity",
    "Local",
    "Role",
    "State",
    "check_clock",
    "check_greeting",
    "check_hello",
    "event_name",
]


class Role(enum.Enum):
    """This node's part on the connection."""

    __hash__ = object.__hash__  # Enum's own hash is slow, and every message looks up TRANSITIONS

    RECEIVER = "receiver"
    SENDER = "sender"


class State(enum.Enum):
    """The state of a connection."""

    __hash__ = object.__hash__

    AWAIT_HELLO = "await hello"
    STREAMING = "streaming"
    PULLING = "pulling"
    RESYNCING = "resyncing"
    RESYNC_BLOCKED = "resync blocked"
    POSITIONING = "positioning"
    REFETCHING = "refetching"
    CLOSED = "closed"

    @property
    def in_resync(self) -> bool:
        """Whether a resync has begun and not ended."""
        return self in (State.RESYNCING, State.RESYNC_BLOCKED, State.POSITIONING)


class Local(enum.Enum):
    """Events that this node causes."""

    PULL_SENT = "pull sent"
    BLOCKED = "blocked"
    UNBLOCKED = "unblocked"
    LOG_CUT = "log cut"
    RESYNC_SENT = "resync sent"
    POSITION_KNOWN = "position known"
    CLOSE = "close"


Event = type[Message] | Local

# The messages that change no state, and may come at any time after the hello.
_FROM_BOTH: Final = (
    RingNews, RingState, RingVote, Reroute, Forward, Forwarded, Probe, Receipt, LeaseRequest, LeaseGrant,
    TenureNews, Commits, ResidencyNews, VersionNews, LinkNews, Heartbeat,
)  # fmt: skip


_CLOSING: Final[dict[Event, State]] = {Goodbye: State.CLOSED, Local.CLOSE: State.CLOSED}


def _from_sender(state: State) -> dict[Event, State]:
    events = (Answer, *_FROM_BOTH, Reconciling, Changed, Relayed, Published, SubscriptionsAck, WatchRoutes, Backfilling)
    return dict.fromkeys(events, state)


def _from_receiver(state: State) -> dict[Event, State]:
    events = (
        Ask, Want, *_FROM_BOTH, Reconcile, Watch, Changed, Taken, Subscriptions, PublishedAck, RouteCounts, Backfill,
        PartsTaken, Ack, Pull,
    )  # fmt: skip
    return dict.fromkeys(events, state)


# A receiver in PULLING holds back the stream's messages. It replays them from STREAMING once it has the pulled state,
# or the update that has blocked it.
# One in RESYNC_BLOCKED does the same, from RESYNCING, while it waits for a table repair.
TRANSITIONS: Final[dict[Role, dict[State, dict[Event, State]]]] = {
    Role.RECEIVER: {
        State.AWAIT_HELLO: {
            Hello: State.STREAMING,
            **_CLOSING,
        },
        State.STREAMING: {
            Batch: State.STREAMING,
            Resync: State.RESYNCING,
            Want: State.STREAMING,
            **_from_sender(State.STREAMING),
            Local.PULL_SENT: State.PULLING,
            Local.BLOCKED: State.PULLING,
            **_CLOSING,
        },
        State.PULLING: {
            KeyState: State.STREAMING,
            Local.UNBLOCKED: State.STREAMING,
            Batch: State.PULLING,
            Resync: State.PULLING,
            ResyncEnd: State.PULLING,
            Want: State.PULLING,
            **_from_sender(State.PULLING),
            **_CLOSING,
        },
        State.RESYNCING: {
            Batch: State.RESYNCING,
            **_from_sender(State.RESYNCING),
            ResyncEnd: State.STREAMING,
            Local.BLOCKED: State.RESYNC_BLOCKED,
            **_CLOSING,
        },
        State.RESYNC_BLOCKED: {
            Local.UNBLOCKED: State.RESYNCING,
            Batch: State.RESYNC_BLOCKED,
            ResyncEnd: State.RESYNC_BLOCKED,
            **_from_sender(State.RESYNC_BLOCKED),
            **_CLOSING,
        },
        State.CLOSED: {Local.CLOSE: State.CLOSED},
    },
    Role.SENDER: {
        State.AWAIT_HELLO: {
            Hello: State.STREAMING,
            Monitor: State.CLOSED,
            Refetch: State.REFETCHING,
            **_CLOSING,
        },
        State.REFETCHING: {
            Refetch: State.REFETCHING,
            **_CLOSING,
        },
        State.STREAMING: {
            **_from_receiver(State.STREAMING),
            Local.LOG_CUT: State.RESYNCING,
            **_CLOSING,
        },
        State.RESYNCING: {
            **_from_receiver(State.RESYNCING),
            Local.RESYNC_SENT: State.POSITIONING,
            **_CLOSING,
        },
        State.POSITIONING: {
            **_from_receiver(State.POSITIONING),
            Local.POSITION_KNOWN: State.STREAMING,
            **_CLOSING,
        },
        State.CLOSED: {Local.CLOSE: State.CLOSED},
    },
}


def event_name(event: Event) -> str:
    """The name of an event in messages and diagrams."""
    return event.value if isinstance(event, Local) else event.__name__


class Identity(NamedTuple):
    """A node's identity in its certificate: the URI `everwrite://<cluster>/<region>/<node>`."""

    cluster: str
    region: str
    node: str

    def __str__(self) -> str:
        return f"{self.region}/{self.node}"


def check_hello(
    hello: Hello, identity: Identity, own: Identity, own_store_id: int, now_ms: int, max_clock_drift_ms: int
) -> None:
    """Refuse a peer that may not connect, by raising `PeerError` with the cause.

    `identity` is what the peer's certificate says, `now_ms` this node's wall clock. The peer's
    clock was read before its hello travelled, so that delay can't make a right clock look ahead.
    """
    who = f"peer {hello.region}/{hello.node}"
    if hello.protocol != PROTOCOL_VERSION:
        raise PeerError(
            f"{who} speaks replication protocol {hello.protocol} and this node {PROTOCOL_VERSION}: "
            "run releases that share a protocol",
            cause="protocol_version",
        )
    if hello.cluster != own.cluster:
        raise PeerError(
            f"{who} is of the cluster {hello.cluster!r} and this node of {own.cluster!r}: check the peer's address",
            cause="wrong_cluster",
        )
    announced = Identity(hello.cluster, hello.region, hello.node)
    if announced != identity:
        raise PeerError(
            f"{who} shows the certificate of {identity} in the cluster {identity.cluster!r}: "
            "each node needs the certificate of its own region and name",
            cause="identity",
        )
    if announced == own:
        raise PeerError(
            f"{who} is this node itself: remove its own address from its peers, or rename one of the two",
            cause="self",
        )
    if hello.store_id == own_store_id or hello.origin >> 16 == own_store_id:
        raise PeerError(
            f"{who} has the same store id as this node ({own_store_id:#014x}): one data directory is a copy "
            "of the other; let the copy start with an empty directory",
            cause="same_store",
        )
    if hello.origin >> 16 != hello.store_id:
        raise PeerError(
            f"{who} names the origin {hello.origin:#018x}, which isn't of its store id {hello.store_id:#014x}",
            cause="protocol",
        )
    check_clock(who, hello.now_ms, now_ms, max_clock_drift_ms)


def check_greeting(
    hello: Hello, session: Session, log: OwnLog, own: Identity, own_members: tuple[str, ...], drift_max: int
) -> None:
    """Raise `PeerError` when the hello of a connection can't be accepted. `own_members`: see `check_members`."""
    assert session.identity is not None
    store = log.store
    check_hello(hello, session.identity, own, store.store_id, store.now_ms(), drift_max)
    check_expelled(hello, store)
    check_members(hello, own, own_members)
    log.check((hello.region, hello.node), hello)


def check_members(hello: Hello, own: Identity, own_members: tuple[str, ...]) -> None:
    """Raise `PeerError` if a neighbour disagrees about the region's members: their majorities might not intersect."""
    if hello.region == own.region and hello.members and own_members and hello.members != own_members:
        raise PeerError(
            f"peer {hello.region}/{hello.node} says that its region is {', '.join(hello.members)}, and this node that "
            f"it is {', '.join(own_members)}: configure each node of a region with all the others as peers",
            cause="region_mismatch",
        )


def check_clock(who: str, peer_ms: int, now_ms: int, max_clock_drift_ms: int) -> None:
    """Raise `PeerError` when the peer's clock is further ahead than `max_clock_drift_ms`."""
    ahead = peer_ms - now_ms
    if ahead > max_clock_drift_ms:
        raise PeerError(
            f"the clock of {who} is {ahead} ms ahead of this node's and at most {max_clock_drift_ms} ms are "
            "accepted: correct the clocks (NTP); it then reconnects",
            cause="clock_drift",
        )
