"""The scheduler of all Merkle reconciliations that a node initiates. Sans-I/O.

Its callers know what has to be reconciled and why: fills, hand-offs, surveys, repairs (which include convergence proofs
and catch-ups) and anti-entropy. The scheduler decides when, and reconciliations.py runs the conversations.

Invariants: at most one job per peer, and at most one per partition.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Protocol

from everwrite.api.reconciled import Reconciled
from everwrite.crdt.horizons import Horizon
from everwrite.reconcile import Initiator
from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.replication.protocol.peer import Peer, called
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.wire.messages import Reconciling
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.repair.reconciliations import MustStop, Reconciliations

__all__ = [
    "REPEAT_SECONDS",
    "SYSTEM",
    "Caller",
    "Job",
    "Queue",
    "Scheduler",
    "connected_peers",
    "holdings_by_node",
    "partitions_per_job",
]

# Bounds the keys that are in memory at once, and the work that a lost connection wastes.
PARTITIONS_PER_JOB: Final = 16
# Small partitions cost mostly round trips. A larger job needs one more scan, so sizes in between would not pay.
SMALL_PARTITIONS_PER_JOB: Final = 64
SMALL_PARTITION_BYTES: Final = 512 << 10
# Stands for the system entries among the partitions that are due. It gets a job of its own.
SYSTEM: Final = -1
# The pause before a partition is compared again after a fence has refused one of its states.
REPEAT_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The options of one reconciliation, and its callbacks.

    The peer answers once it has applied the version vector `after`. `thorough`, `dry_run` and `on_horizon` are those of
    `Initiator`. A job that fails is not repeated by the scheduler: its partitions are still due with the caller.
    `entries_since` applies to `SYSTEM` only. With `ahead`, states are joined without waiting for the logs of their
    transactions; the caller must not serve them before `Reconciliations.ahead` is applied.
    """

    on_done: Callable[[Reconciled], None] = lambda result: None
    on_failure: Callable[[], None] = lambda: None
    must_stop: MustStop = lambda now, link, answer: False  # it then fails
    on_horizon: Callable[[Horizon | Mapping[int, int]], None] | None = None
    after: Mapping[int, int] = field(default_factory=dict)
    thorough: bool = False
    dry_run: bool = False
    entries_since: Mapping[int, int] | None = None
    ahead: bool = False


class Caller(Protocol):
    """A source of jobs. Peers are named `node` in the local region, and `region/node` elsewhere."""

    def due(self, now: float, name: str) -> Set[int]:
        """The partitions to reconcile with a peer now."""
        ...

    def job(self, name: str, partitions: frozenset[int]) -> Job:
        """The job for some of the partitions that are due; it starts at once."""
        ...


class Queue:
    """A caller that reconciles each added partition with its peer once, with the options of `template`.

    A pending partition is dropped when it is no longer in `eligible(name)`. `on_done(name, partitions, result)` follows
    each finished job. A job fails, and is tried again, when `postpones(now, name, link, answer)`.
    """

    def __init__(
        self,
        eligible: Callable[[str], Collection[int]],
        on_done: Callable[[str, frozenset[int], Reconciled], None] = lambda name, partitions, result: None,
        postpones: Callable[[float, str, Receiver, Reconciling], bool] = lambda now, name, link, answer: False,
    ) -> None:
        self.template = Job()
        self._eligible = eligible
        self._on_done = on_done
        self._postpones = postpones
        self._pending: dict[str, set[int]] = {}
        self._cancelled: set[str] = set()

    def __bool__(self) -> bool:
        return any(self._pending.values())

    def add(self, name: str, partitions: Iterable[int]) -> None:
        """Queue partitions for a peer."""
        self._pending.setdefault(name, set()).update(partitions)
        self._cancelled.discard(name)

    def reset(self, pending: Mapping[str, Iterable[int]]) -> None:
        """Replace the contents. Jobs that are still running do not count for the new ones."""
        self._pending = {name: set(partitions) for name, partitions in pending.items()}
        self._cancelled = set()

    def cancel(self, name: str) -> None:
        """Drop a peer's partitions and end its running job."""
        self._pending.pop(name, None)
        self._cancelled.add(name)

    def retain(self, holdings: Mapping[str, Set[int]]) -> dict[str, set[int]]:
        """Drop the partitions that their peers no longer hold, and would refuse. Returns them, by peer."""
        dropped = {name: pending.difference(holdings.get(name, ())) for name, pending in self._pending.items()}
        for name, partitions in dropped.items():
            self._pending[name] -= partitions
        return dropped

    def pending(self) -> dict[str, int]:
        """The number of partitions that are left, for each peer that has any."""
        return {name: len(partitions) for name, partitions in self._pending.items() if partitions}

    def due(self, now: float, name: str) -> Set[int]:
        """See `Caller`."""
        if partitions := self._pending.get(name, set()):
            partitions.intersection_update(self._eligible(name))
        return partitions

    def job(self, name: str, partitions: frozenset[int]) -> Job:
        """See `Caller`."""
        pending, cancelled = self._pending[name], self._cancelled

        def done(result: Reconciled) -> None:
            pending.difference_update(partitions)
            self._on_done(name, partitions, result)

        def must_stop(now: float, link: Receiver, answer: Reconciling) -> bool:
            return name in cancelled or self._postpones(now, name, link, answer)

        return replace(self.template, on_done=done, must_stop=must_stop)


class Scheduler:
    """Gives each idle peer the next job of the first of `callers` that has one.

    `on_change` is called when a job has ended, and `dispatch` should follow. After a failure the peer gets no job for
    `retry_seconds`. `filled` is the live set of this node's filled partitions.
    """

    def __init__(
        self,
        membership: Membership,
        reconciliations: Reconciliations,
        callers: Iterable[Caller],
        retry_seconds: float,
        on_change: Callable[[], None],
        horizon: FillHorizon,
        filled: Set[int],
    ) -> None:
        self.busy: set[int] = set()  # the partitions of the running jobs
        self._membership = membership
        self._reconciliations = reconciliations
        self._callers = tuple(callers)
        self._retry_seconds = retry_seconds
        self._on_change = on_change
        self._horizon = horizon
        self._filled = filled
        self._retry_at: dict[str, float] = {}

    def dispatch(self, now: float) -> None:
        """Start the jobs that can run now."""
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > now}
        ring, database = self._membership.ring, self._membership.database
        if ring is None or database is None:
            return
        for name, peer in connected_peers(self._membership).items():
            if name in self._retry_at or self._reconciliations.asks(name) or (found := self._next(now, name)) is None:
                continue
            partitions, job = found
            self.busy |= partitions
            initiator = Initiator(
                database, bitmap_of(partitions - {SYSTEM}, ring.partitions), ring.bits,
                thorough=job.thorough, dry_run=job.dry_run, on_horizon=job.on_horizon, stable=self._horizon.highest,
                withheld=self._membership.residency.withheld(peer.region),
                entries_since=job.entries_since if SYSTEM in partitions else None, received=peer.transfers.received,
            )  # fmt: skip
            assert peer.receiver is not None, "a connected peer has a link"
            ended = partial(self._ended, name, partitions, job)
            copies = job.thorough and not job.dry_run
            self._reconciliations.begin(
                now, name, peer.receiver, initiator, job.after, ended,
                thorough=copies, ahead=job.ahead, must_stop=job.must_stop,
            )  # fmt: skip

    def next_time(self) -> float | None:
        """When `dispatch` may retry a peer; None if no job has failed."""
        return min(self._retry_at.values(), default=None)

    def _next(self, now: float, name: str) -> tuple[frozenset[int], Job] | None:
        for caller in self._callers:
            if due := caller.due(now, name) - self.busy:
                assert self._membership.database is not None, "a job without a store"
                size = partitions_per_job(self._membership.database.statistics(), len(self._filled))
                partitions = frozenset([SYSTEM] if SYSTEM in due else sorted(due)[:size])
                return partitions, caller.job(name, partitions)
        return None

    def _ended(self, name: str, partitions: frozenset[int], job: Job, now: float, result: Reconciled | None) -> None:
        self.busy -= partitions
        if result is None:
            self._retry_at[name] = now + self._retry_seconds
            job.on_failure()
        else:
            job.on_done(result)
        self._on_change()


def partitions_per_job(statistics: Mapping[str, int], filled: int) -> int:
    """The size of a job, estimated from a store's statistics and the number of partitions that it has filled."""
    size = sum(statistics[name] for name in ("memtable_bytes", "frozen_bytes", "table_bytes"))
    return SMALL_PARTITIONS_PER_JOB if size < SMALL_PARTITION_BYTES * filled else PARTITIONS_PER_JOB


def connected_peers(membership: Membership) -> dict[str, Peer]:
    """The peers that this node can reconcile with now, by name."""
    return {
        called(membership.identity.region, peer): peer
        for peer in membership.peers
        if (link := peer.receiver) is not None
        and link.session.hello is not None
        and link.session.state is not State.CLOSED
    }


def holdings_by_node(membership: Membership) -> dict[str, frozenset[int]]:
    """The partitions of every other data node in the known rings, by name."""
    own = membership.identity
    return {
        node if region == own.region else f"{region}/{node}": ring.holdings(node)
        for region, ring in membership.rings().items()
        for node in ring.data_nodes()
        if (region, node) != (own.region, own.node)
    }
