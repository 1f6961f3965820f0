"""What two nodes say to each other on a replication connection.

The node that dials receives the log of the node that it dialled. Both say `Hello` first.
Each message is one msgpack array whose first item is the tag (see docs/internals/protocols/replication.md);
items beyond those named here are ignored, so that a later release can add to a message.
"""

import enum
from typing import Annotated, Final

import msgspec

from everwrite.server.common.settings.version import Release

__all__ = [
    "CALM",
    "HEAVY",
    "LANES",
    "OVERWRITTEN",
    "PROTOCOL_VERSION",
    "Ack",
    "Answer",
    "Ask",
    "Backfill",
    "Backfilling",
    "Basis",
    "Batch",
    "Changed",
    "Commits",
    "Forward",
    "Forwarded",
    "Fragment",
    "Goodbye",
    "Heartbeat",
    "Hello",
    "KeyState",
    "LeaseGrant",
    "LeaseRequest",
    "LinkNews",
    "LinkReport",
    "Message",
    "Monitor",
    "PartsTaken",
    "Positions",
    "Preceding",
    "Probe",
    "Published",
    "PublishedAck",
    "Pull",
    "Receipt",
    "Reconcile",
    "Reconciling",
    "Refetch",
    "Refetched",
    "Relayed",
    "Reroute",
    "ResidencyNews",
    "Resync",
    "ResyncEnd",
    "RingNews",
    "RingState",
    "RingVote",
    "Route",
    "RouteCounts",
    "Seal",
    "Subscriptions",
    "SubscriptionsAck",
    "Taken",
    "Tenure",
    "TenureNews",
    "Version",
    "VersionNews",
    "Voters",
    "Want",
    "Watch",
    "WatchRoutes",
]

PROTOCOL_VERSION: Final = 1
# Fragmented frames that may be incomplete at once, in one direction of a connection.
LANES: Final = 4

Unsigned = Annotated[int, msgspec.Meta(ge=0)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Vector = dict[Unsigned, Unsigned]
# A bitmap of partitions, least significant bit first, without trailing zero bytes.
Mask = Annotated[bytes, msgspec.Meta(max_length=512)]
# (origin, timestamp, partitions): a replica has all of the origin's writes up to there. An empty mask means all.
LogPrefixes = list[tuple[Unsigned, Unsigned, Mask]]


class Route(enum.IntEnum):
    """How a node gets the log of another one: see relays.py."""

    DIRECT = 0  # on the connection on which it has dialled the other one
    RELAYED = 1  # from a node of its region
    RELAYING = 2  # on that connection, together with what its neighbours want


class Basis(enum.IntEnum):
    """How a node came by its cluster version."""

    NEW = 0  # it started empty, and has met only such nodes
    ASSUMED = 1  # it has data, but had no stored version
    ESTABLISHED = 2  # its cluster was founded at this version, or upgraded from it
    FINALIZED = 3  # an operator has ordered it


class Version(msgspec.Struct, array_like=True, frozen=True, order=True):
    """A cluster version. Connected nodes adopt the greatest; see cluster_version.py.

    `has_old_sketches`: the cluster began before release 0.5, and new HyperLogLogs must merge with those of that time.
    """

    release: Release
    basis: Basis
    has_old_sketches: bool = False


class Hello(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Who speaks, and how far it has applied each origin's log.

    From the node that dials, `applied` is also where it wants the stream to start.
    `now_ms` is the speaker's wall clock, Unix milliseconds; `members` are the nodes of the speaker's region as it is
    configured, itself among them, sorted. `partitions` are those of which the speaker wants the changes, a bitmap
    (least significant bit first; empty: all), `ring` the ring of its region (see ring.py; empty: it knows none).
    `route`, from the node that dials: how it gets the other one's log to begin with. `requests`: the kinds of requests
    that the speaker answers, a bitmap as that of partitions. `fragments`: the speaker accepts `Fragment` and `Probe`.
    `system_ms`: as in `Heartbeat`. `features`: unused.
    `placement`: the speaker's encoded `PlacementRule`, and `provisional`: whether it would adopt another one.
    `address`: HOST:PORT at which the speaker accepts peers; empty: it does not know.
    `ordered_pins`: a bit for each pin of the rule, set if it was added online; see online_pins.py.
    `scoped`: the speaker's settings make a prefix or a database regional.
    `release` and `version`: the speaker's release and cluster version; None before release 0.5.
    `transfers`: the speaker's `Store.unfinished_transfers`.
    """

    protocol: Unsigned
    cluster: Name
    region: Name
    node: Name
    store_id: Unsigned
    origin: Unsigned
    now_ms: Unsigned
    applied: Vector
    software: Annotated[str, msgspec.Meta(max_length=128)] = ""
    members: tuple[Name, ...] = ()
    partitions: bytes = b""
    ring: bytes = b""
    route: Route = Route.DIRECT
    requests: bytes = b""
    fragments: bool = False
    system_ms: Unsigned = 0
    features: Unsigned = 0
    placement: bytes = b""
    provisional: bool = False
    address: Annotated[str, msgspec.Meta(max_length=300)] = ""
    ordered_pins: Unsigned = 0
    scoped: bool = False
    residency: bytes = b""  # as in `ResidencyNews`; empty: there has never been a rule
    release: Release | None = None
    version: Version | None = None
    transfers: dict[Unsigned, Unsigned] = {}
    runs: Vector = {}  # the beginning of each origin that is not yet stable; see identity/origin_clashes.py
    default_user: bytes = b""  # the record of the user `default`, if it has one


class Batch(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A stretch of the sender's log, or of a resync. `sequence` counts from 1 on each connection.

    `data` is what `Store.apply_batch` takes, compressed already. `replies`: see reply_log.pxd.
    """

    sequence: Unsigned
    changes: Unsigned
    last_timestamp: Unsigned
    data: bytes
    replies: tuple[Unsigned, Unsigned, bytes] | None = None


class Ack(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """All batches up to `sequence` are applied and committed; `applied` is the receiver's vector after them."""

    sequence: Unsigned
    applied: Vector


class Heartbeat(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Sent both ways. `newest` is the newest timestamp of the speaker's own origin, `pending` how many
    changes it has yet to send on this connection (0 from a receiver). `complete`: the speaker holds all that it
    has ever acknowledged, so that its answers count for a quorum. `reaches`: the regions of which it can pass changes
    on; within the region those whose logs it receives itself, with "!" before it if it is behind. `system_ms`: the
    speaker's system clock while it holds back a step of it, else 0. `age_us`: see link_clock.pyx. `rest_ms`: see
    replicator/topology/rests.py. A peer that sends it takes `reaches` None for unchanged. `slowdown`: see
    replicator/background_pace.py; of the speaker within its region, and of its whole region to another one."""

    now_ms: Unsigned
    newest: Unsigned
    pending: Unsigned
    complete: bool
    reaches: tuple[Name, ...] | None = ()
    system_ms: Unsigned = 0
    age_us: Annotated[int, msgspec.Meta(ge=0, le=1 << 60)] = 0
    rest_ms: Unsigned | None = None
    slowdown: Unsigned = 0


class Pull(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The receiver needs the whole state of `key` to apply the change (`origin`, `timestamp`)."""

    key: bytes
    origin: Unsigned
    timestamp: Unsigned


class KeyState(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The answer to a `Pull`: the state of `key` as the sender holds it, with its `Store.transaction_positions`."""

    key: bytes
    state: bytes
    transactions: Vector = {}


class PartsTaken(msgspec.Struct, array_like=True, frozen=True, tag=62):
    """The receiver has the first `count` parts of the state `name`, which answers the `Ask` `number` or, with 0, a
    `Pull`. If it lists all parts of an answer, it wants no more. Only sent to a peer whose hello has `transfers`."""

    number: Unsigned
    name: Unsigned
    count: Unsigned


# The reason of a resync that only saves bytes, while the log still reaches back to the receiver.
OVERWRITTEN: Final = "most of what the peer lacks was overwritten since"


class Resync(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """The log no longer reaches back to the receiver: whole states follow, up to `ResyncEnd`."""

    reason: Annotated[str, msgspec.Meta(max_length=1024)]


class ResyncEnd(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """All whole states are sent; the log stream goes on after the receiver has acknowledged `sequence`."""

    sequence: Unsigned


class Goodbye(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """The speaker closes the connection: a short machine-readable cause, and a sentence for people."""

    cause: Annotated[str, msgspec.Meta(max_length=64)]
    message: Annotated[str, msgspec.Meta(max_length=1024)]


class Ask(msgspec.Struct, array_like=True, frozen=True, tag=10):
    """The receiver wants to know what the sender knows more of some keys than it does; `question` is of
    `Database.question`. `number` is the receiver's name for it. `whole`: states are wanted, whatever their size."""

    number: Unsigned
    question: bytes
    whole: bool = False


class Answer(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """The answer to an `Ask`, or a piece of it: states, and parts of states, of the keys of which the sender
    knows more. `more`: another piece follows. `positions`: instead of states that are large, how far the receiver
    has to have applied the logs that its stores follow anyway. `transactions`: see replicator/state_gate.py."""

    number: Unsigned
    states: list[bytes]
    more: bool
    positions: Vector = {}
    transactions: Vector = {}


class Want(msgspec.Struct, array_like=True, frozen=True, tag=12):
    """From the receiver: the partitions of which it wants the changes from now on, as in its hello. The sender says
    the same back in the order of its stream: what follows there is of these partitions. `number` counts up, so that
    what is wanted once more isn't taken for what was wanted before."""

    number: Unsigned
    partitions: bytes


class RingNews(msgspec.Struct, array_like=True, frozen=True, tag=13):
    """The ring of a region, that of the speaker or another one, as `Ring.encode` gives it. What the speaker sends on
    this connection later goes by this ring, or a newer one."""

    ring: bytes


class RingState(msgspec.Struct, array_like=True, frozen=True, tag=14):
    """How far the speaker is with the ring of its region: the epoch that it goes by, and the partitions that it
    holds and is through with filling (a bitmap, least significant bit first). Those of them that are `unverified`
    may lack updates that are behind a horizon."""

    epoch: Unsigned
    filled: bytes
    unverified: bytes = b""


class RingVote(msgspec.Struct, array_like=True, frozen=True, tag=15):
    """A message of the register in which the data nodes of a region settle its next ring (placement/register.py)."""

    payload: bytes


class Reconcile(msgspec.Struct, array_like=True, frozen=True, tag=16):
    """A message of a reconciliation, from the side that asks; `number` is its name for it. The first one may say how
    far the answering side has to be before it answers: `after`, a vector. `uncommitted`: the newest such writes in its
    states, which only a bootstrap without a leader sends."""

    number: Unsigned
    payload: bytes
    after: Vector = {}
    transactions: Vector = {}
    uncommitted: LogPrefixes = []


class Reconciling(msgspec.Struct, array_like=True, frozen=True, tag=17):
    """The answer to a `Reconcile`. Empty: there is none now, and the reconciliation is over.

    The first answer has the speaker's `known` positions and log `prefixes`; see leadership/positions.py.
    `applied` and `resync_batches` show its backlog; see replicator/repair/backlog_waits.py.
    """

    number: Unsigned
    payload: bytes
    known: Vector = {}
    transactions: Vector = {}
    prefixes: LogPrefixes | None = None
    uncommitted: LogPrefixes = []
    applied: Vector | None = None
    resync_batches: Unsigned = 0


class Forward(msgspec.Struct, array_like=True, frozen=True, tag=18):
    """Requests that a node leaves to another one, of its region: to the one that it has dialled. `kind` 0: `count`
    commands of Redis clients, one after the other, to be run at `level` (0: the default) and answered in version
    `protocol`; 1: an HTTP request; 2: a wait for other regions; 3: a command of a session; 4: what a region has of
    a key, also for a node of another one; 5: a state to hold; and so on, see request_kinds.py. Each may wait
    `timeout_ms`. `number` is the asking node's name for them. `flags`: see request_flags.py. `sent_us`: when
    the timeout began, as the connection's age at the target (link_clock.pyx); 0: on arrival. `request_id` and `tenure`:
    see `serve_forward`. `callers`: the clients behind the requests (reactor/callers.pxd). `clients`: where
    each one's commands end (routing/shared_batches.pxd)."""

    number: Unsigned
    kind: Unsigned
    level: Annotated[int, msgspec.Meta(ge=0, le=3)]
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=86_400_000)]
    count: Unsigned
    requests: bytes
    flags: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)] = 0
    sent_us: Unsigned = 0
    request_id: Unsigned = 0
    tenure: Unsigned = 0
    callers: bytes = b""
    clients: bytes = b""


class Forwarded(msgspec.Struct, array_like=True, frozen=True, tag=19):
    """The answer to a `Forward`, or a piece of it unless it is the last one (`more`). `refused`, in the last one: why
    the requests that have no answer were not carried out."""

    number: Unsigned
    replies: bytes
    more: bool
    refused: Annotated[str, msgspec.Meta(max_length=1024)] = ""


class Watch(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """From the receiver: with `taken` 0, it wants to be told which keys the sender's log changes from now on, by
    `Changed`; later, that it has taken in so many of these."""

    taken: Unsigned


class Changed(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """These keys have changed: 8 bytes each, from `ChangeCursor.next_hashes`. `everything`: any may have. From the
    receiver: they were written through it, and the sender keeps what was read of them."""

    keys: bytes
    everything: bool = False


class Reroute(msgspec.Struct, array_like=True, frozen=True, tag=22):
    """From the receiver: it gets the sender's log by this route from now on. The sender says the same back in the order
    of its stream, with the last `number`; and by itself, with that very number, when it goes back to DIRECT because the
    receiver got nothing."""

    number: Unsigned
    route: Route


class Relayed(msgspec.Struct, array_like=True, frozen=True, tag=23):
    """A batch of the log of another region's node, passed on: all changes of these partitions (a bitmap; empty: all).
    `store_id` is that node's; the rest is as in `Batch`."""

    store_id: Unsigned
    partitions: bytes
    changes: Unsigned
    last_timestamp: Unsigned
    data: bytes


class Taken(msgspec.Struct, array_like=True, frozen=True, tag=24):
    """From the receiver: so many bytes of `data` in `Relayed` have come on this connection, and aren't waiting."""

    size: Unsigned


class Fragment(msgspec.Struct, array_like=True, frozen=True, tag=25):
    """The next bytes of a long frame, its length included. Other messages may come between the fragments of a lane."""

    lane: Annotated[int, msgspec.Meta(ge=0, lt=LANES)]
    data: bytes


class Probe(msgspec.Struct, array_like=True, frozen=True, tag=26):
    """Asks for a `Receipt` with the same `position`, at once; see send_window.pyx."""

    position: Unsigned


class Receipt(msgspec.Struct, array_like=True, frozen=True, tag=27):
    """The answer to a `Probe`: everything before it has been read."""

    position: Unsigned


class LeaseRequest(msgspec.Struct, array_like=True, frozen=True, tag=29):
    """Asks for a lease on the partitions `wanted`, and releases all others; see docs/internals/protocols/leases.md.

    `leading`: those on which the speaker has a valid lease. `ceiling`: the bound of its timestamps under this lease.
    `issued`: the timestamp of its last write. `able`, `willing`: which partitions it can lead, and whether it wants to.
    `positions`: the answer is to include vectors.
    """

    round: Unsigned
    wanted: Mask
    leading: Mask
    ceiling: Unsigned
    issued: Unsigned
    able: Mask
    willing: bool
    positions: bool


class LeaseGrant(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """The answer to a `LeaseRequest`, under the ring `epoch`.

    `Vote` in leadership/holder.py explains the fields from `granted` to `forgotten`, and `Report` in
    leadership/takeover.py the vectors. `relays`: the partitions whose leaders the speaker can reach.
    """

    round: Unsigned
    epoch: Unsigned
    granted: Mask
    fresh: Mask
    probation: bool
    floor: Unsigned
    forgotten: Unsigned
    able: Mask
    willing: bool
    relays: Mask
    committed: Vector | None
    known: Vector | None
    prefixes: LogPrefixes | None = None


class Subscriptions(msgspec.Struct, array_like=True, frozen=True, tag=31):
    """From the receiver: (kind, name, count) of its pub/sub topics that have changed; see pubsub/router.py.

    `version`: that of its subscriptions if this message completes them, else 0. `setting`: the newest value of
    notify-keyspace-events that it knows, set at `setting_ms` (0: never).
    """

    version: Unsigned
    counts: list[tuple[Annotated[int, msgspec.Meta(ge=0, le=3)], bytes, Unsigned]]
    setting_ms: Unsigned
    setting: Annotated[str, msgspec.Meta(max_length=64)]


class SubscriptionsAck(msgspec.Struct, array_like=True, frozen=True, tag=32):
    """The answer to a `Subscriptions`, in the order of the `Published` messages."""

    version: Unsigned


class Preceding(msgspec.Struct, array_like=True, frozen=True):
    """The region that has published some messages, and its `Frontier` at that time."""

    region: Annotated[str, msgspec.Meta(max_length=128)]
    leaders: Vector
    others: Vector


class Published(msgspec.Struct, array_like=True, frozen=True, tag=33):
    """From the sender: pub/sub messages (kind, channel, payload).

    With a `region` they are to be passed on to it, and have reached their `hops`-th hub. `leader`: the origin of a
    failed leader in whose place they are sent.
    """

    messages: list[tuple[Unsigned, bytes, bytes]]
    region: Annotated[str, msgspec.Meta(max_length=128)] = ""
    hops: Unsigned = 0
    leader: Unsigned = 0
    preceding: Preceding | None = None


class PublishedAck(msgspec.Struct, array_like=True, frozen=True, tag=34):
    """The answer to a `Published`, which frees `size` bytes of the sender's window."""

    size: Unsigned


class WatchRoutes(msgspec.Struct, array_like=True, frozen=True, tag=56):
    """From the sender: each `region` and `hops` that its `Published` may have. It wants their `RouteCounts`."""

    routes: Annotated[list[tuple[Annotated[str, msgspec.Meta(max_length=128)], Unsigned]], msgspec.Meta(max_length=512)]


class RouteCounts(msgspec.Struct, array_like=True, frozen=True, tag=57):
    """From the receiver: as `Subscriptions`, for the region at the end of a watched route."""

    region: str
    hops: Unsigned
    counts: list[tuple[Annotated[int, msgspec.Meta(ge=0, le=3)], bytes, Unsigned]]


class Backfill(msgspec.Struct, array_like=True, frozen=True, tag=35):
    """From the receiver: it waits for these positions, so the stream should carry their stores' logs for a while."""

    positions: Vector


class Backfilling(msgspec.Struct, array_like=True, frozen=True, tag=36):
    """From the sender, in stream order: the stores that it carries on request from here on.

    If any is new, the stream starts again at the acknowledged vector. `refused`: requested stores that it cannot send.
    """

    store_ids: list[Unsigned]
    refused: list[Unsigned] = []


class Seal(msgspec.Struct, array_like=True, frozen=True, order=True):
    """Ends the tenure of `origin` that began at the timestamp `start`: its ordered writes in (cut, end] are void."""

    origin: Unsigned
    start: Unsigned
    cut: Unsigned
    end: Unsigned


class Tenure(msgspec.Struct, array_like=True, frozen=True, order=True):
    """A leader's term, numbered by the timestamp `start`. Until it is `chosen`, it has the seals that it proposes.

    `origin` 0: the region has stopped using seals.
    """

    start: Unsigned
    origin: Unsigned
    node: Annotated[str, msgspec.Meta(max_length=128)]
    chosen: bool
    seals: tuple[Seal, ...]


class Voters(msgspec.Struct, array_like=True, frozen=True, order=True):
    """The replicas whose reports have decided the cut of the seal of `origin` with this `end`.

    `started`: a timestamp above the start of their processes, the old leader aside. `kept`: the position that the old
    leader has reported in its own log; 0 if it was silent.
    """

    origin: Unsigned
    end: Unsigned
    started: Unsigned
    kept: Unsigned


class TenureNews(msgspec.Struct, array_like=True, frozen=True, tag=37):
    """Tenures and chosen seals with their partitions: all at first, then changes. `durable`: they are stored."""

    tenures: list[tuple[Tenure, Mask]]
    seals: list[tuple[Seal, Mask]]
    durable: bool
    voters: list[Voters] = []


class Commits(msgspec.Struct, array_like=True, frozen=True, tag=38):
    """Commit positions as (leader's origin, timestamp, partitions). `wanted`: answer with all that are known."""

    positions: list[tuple[Unsigned, Unsigned, Mask]]
    wanted: bool = False


class Monitor(msgspec.Struct, array_like=True, frozen=True, tag=39):
    """In place of a `Hello`, from a node of the region: this is a monitor connection, for busy signals."""


class Refetch(msgspec.Struct, array_like=True, frozen=True, tag=41):
    """In place of a `Hello`, from a node with damaged tables: asks for the next states of the heads in [first, stop).

    `leaves`: a bitmap of the wanted Merkle leaves, under the encoded rule `placement`. An empty `stop` asks instead
    whether the region can rebuild the speaker's whole store. `answered`: the answers that it has had for this range.

    A node that is opening its store sends only `previous`: the origin of its last run, and how far its log has that.
    """

    first: bytes
    stop: bytes
    leaves: Annotated[bytes, msgspec.Meta(max_length=2048)]
    placement: bytes
    answered: Unsigned = 0
    previous: tuple[Unsigned, Unsigned] | None = None


class Refetched(msgspec.Struct, array_like=True, frozen=True, tag=42):
    """The answer to a `Refetch`, which is repeated while there is `more`.

    A `batch` has committed states of the `leaves` that the speaker holds in full, as of the vectors `applied` and
    `horizon`. `refused`: why the speaker cannot send the rest of the range. `shared`, in the last answer: for each
    other replica as REGION/NODE, the leaves that it holds of those that the speaker, `source`, has not verified.

    The answer to `previous` has the speaker's positions for that store, and `source` if it knows no other process.
    """

    more: bool
    batch: bytes = b""
    leaves: Annotated[bytes, msgspec.Meta(max_length=2048)] = b""
    applied: Vector = {}
    horizon: Vector = {}
    refused: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    source: str = ""
    shared: dict[str, Annotated[bytes, msgspec.Meta(max_length=2048)]] = {}
    scopes: dict[bytes, Vector] = {}  # of the horizon


class ResidencyNews(msgspec.Struct, array_like=True, frozen=True, tag=60):
    """The speaker's `ResidencyPlan` in msgpack. Its later batches are filtered by that plan or a newer one."""

    plan: bytes


class VersionNews(msgspec.Struct, array_like=True, frozen=True, tag=61):
    """The speaker's cluster version has changed."""

    version: Version


Places = Annotated[tuple[tuple[Name, Name], ...], msgspec.Meta(max_length=512)]


class Positions(msgspec.Struct, array_like=True, frozen=True):
    """`Hello.applied` and `Hello.runs`, for the process of the node `asker` that has started at `started_ms`."""

    asker: tuple[Name, Name]
    started_ms: Unsigned
    applied: Vector
    runs: Vector


class LinkReport(msgspec.Struct, array_like=True, frozen=True):
    """What a node tells all others of itself; see replicator/topology/link_monitor.py. Peers are (region, node).

    `faults`: see leadership/fitness.py. `lost`: the peers that do not answer it. `linked`: those that do, in regions
    with which its own has lost a link. `held_down`: those whose gateway it should not become yet.
    `asked`: those whose `Positions` this process needs. `answers`: its own, for those that ask it.
    """

    region: Name
    node: Name
    version: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
    faults: Unsigned = 0
    lost: Places = ()
    linked: Places = ()
    held_down: Places = ()
    started_ms: Unsigned = 0
    asked: Places = ()
    answers: Annotated[tuple[Positions, ...], msgspec.Meta(max_length=512)] = ()


class LinkNews(msgspec.Struct, array_like=True, frozen=True, tag=63):
    """Reports that the peer may lack. Only sent to a peer of release 0.7 or later."""

    reports: list[LinkReport]


Message = (
    Hello
    | Batch
    | Ack
    | Heartbeat
    | Pull
    | KeyState
    | Resync
    | ResyncEnd
    | Goodbye
    | Ask
    | Answer
    | Want
    | RingNews
    | RingState
    | RingVote
    | Reconcile
    | Reconciling
    | Forward
    | Forwarded
    | Watch
    | Changed
    | Reroute
    | Relayed
    | Taken
    | Fragment
    | Probe
    | Receipt
    | LeaseRequest
    | LeaseGrant
    | Subscriptions
    | SubscriptionsAck
    | Published
    | PublishedAck
    | WatchRoutes
    | RouteCounts
    | Backfill
    | Backfilling
    | TenureNews
    | Commits
    | Monitor
    | Refetch
    | Refetched
    | ResidencyNews
    | VersionNews
    | PartsTaken
    | LinkNews
)

# What takes time or memory to handle, and what may change the ring: others are let run after one of them, and what
# follows is taken with the quorums of the new ring.
HEAVY: Final = (Batch, Relayed, Pull, Ask, Answer, RingNews, RingVote, Reconcile, Reconciling, Refetch)
# What makes no link begin or end. Where one of the last two tells something new, `Gateways` notices that itself.
CALM: Final = (
    Batch, Ack, Ask, Answer, Forward, Forwarded, Changed, Probe, Receipt, LeaseRequest, LeaseGrant, Heartbeat, RingNews,
    PartsTaken,
)  # fmt: skip
