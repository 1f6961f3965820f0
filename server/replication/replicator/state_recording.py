"""Passes other regions' resyncs on to this region's replicas, as records in the log. Sans-I/O.

Each node of a returning region starts a resync towards its own gateway, and all of them bring the same keys. Every
replica replays every record, so the resyncs take turns: the others are not acknowledged while one advances. Its claim
then brings their receivers within reach of the log, and they end.
docs/internals/protocols/state-records.md has the protocol.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.api.database import Database
from everwrite.crdt.batch import CLAIM_RECORD, CLAIMS, RECORDS, peek_batch
from everwrite.crdt.need import Dependency, Joining, LaterTransactions, Need
from everwrite.errors import ReadOnlyError, StorageError
from everwrite.replica.receiving.state_records import apply_and_record, has_deferred_joins, join_deferred, set_recording
from everwrite.server.replication.protocol.causes import REPAIR_RETRY_SECONDS, awaits_repair
from everwrite.server.replication.protocol.receiver import SETTLE_INTERVAL, Receiver
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Link, Membership

__all__ = ["StateRecording"]

# A resync that brings no batch for so long loses its turn.
TURN_SECONDS: Final = 3.0
# Resyncs that start within this time count as simultaneous, so that all nodes order them by their ids.
SIMULTANEOUS_SECONDS: Final = 2.0
REVIEW_SECONDS: Final = 0.5
UNRECORDED_MAX: Final = 64


@dataclass(slots=True)
class _Resync:
    """A resync as this node has seen it, on its own link or in another replica's records."""

    started_at: float
    advanced_at: float


class StateRecording:
    """Applies the batches of states of every link, and takes the steps of the large joins that they leave.

    Args:
        can_record: Whether this node is complete, and every data node of its region holds every key.
        on_batch: Called after each such batch; `note_changes` must follow.
        on_replay: Called after each batch that another replica has recorded.

    Attributes:
        uncommitted: A join has been logged that no commit covers yet.
    """

    def __init__(
        self,
        store: Database,
        membership: Membership,
        links: Mapping[int, Link],
        can_record: Callable[[], bool],
        on_batch: Callable[[], None],
        on_replay: Callable[[], None],
    ) -> None:
        self.uncommitted = False
        self._store, self._database, self._membership, self._links = store, membership.database, membership, links
        self._can_record, self._on_batch, self._on_replay = can_record, on_batch, on_replay
        self._is_recording = False
        self._resyncs: dict[int, _Resync] = {}  # that have advanced within `TURN_SECONDS`, by id
        self._received: dict[Receiver, int] = {}  # the id of the resync that each link is recording
        self._replayed: dict[Receiver, int] = {}  # and of the one whose records it has brought last
        # Resyncs with a batch that was not recorded. After a restart, a replica might not notice that it lacks it.
        self._unrecorded: deque[int] = deque(maxlen=UNRECORDED_MAX)
        self._join_at = self._review_at = math.inf

    @property
    def applier(self) -> Callable[[Receiver, bytes], object] | None:
        """The function that applies a link's batches of states; None: the store takes them like any batch."""
        return None if self._database is None else self._apply

    def next_time(self) -> float | None:
        """When `tick` or `note_changes` is due; None: not before something happens."""
        return None if (at := min(self._join_at, self._review_at)) == math.inf else at

    def tick(self, now: float) -> None:
        """Take a step of a large join, if one is due. Raises StorageError if the store has failed."""
        if self._database is None or now < self._join_at:
            return
        self._join_at = now + REPAIR_RETRY_SECONDS
        try:
            more = join_deferred(self._database)
        except ReadOnlyError:
            return  # the status reports the space that it lacks
        except StorageError as error:
            if not awaits_repair(error, self._store.failed_with):
                raise
            return
        self._join_at = now + SETTLE_INTERVAL if more else math.inf
        self.uncommitted |= not more

    def note_changes(self, now: float) -> None:
        """Follow the ring, and pause or resume the resyncs."""
        if self._database is None:
            return
        if (records := self._can_record()) != self._is_recording:
            self._is_recording = records
            set_recording(self._database, records)
        if self._join_at == math.inf and has_deferred_joins(self._database):
            self._join_at = now
        if self._resyncs or self._received or self._review_at < math.inf:
            self._assign_turns(now)

    def _assign_turns(self, now: float) -> None:
        self._resyncs = {id_: each for id_, each in self._resyncs.items() if now < each.advanced_at + TURN_SECONDS}
        first = min((each.started_at for each in self._resyncs.values()), default=0.0)
        contenders = [id_ for id_, each in self._resyncs.items() if each.started_at <= first + SIMULTANEOUS_SECONDS]
        for link, id_ in list(self._received.items()):
            if link.session.connection in self._links and link.session.state.in_resync:
                link.paused = id_ != min(contenders, default=id_) or self._lags_replica(link)
            else:
                link.paused = False
                del self._received[link]
        for link, id_ in list(self._replayed.items()):
            link.replaying = id_ in self._resyncs
            if not link.replaying:
                del self._replayed[link]
        self._review_at = now + REVIEW_SECONDS if self._resyncs or self._received else math.inf

    def _lags_replica(self, link: Receiver) -> bool:
        """Whether another replica has more of the sender's log. It passes that on, and needs no records of it."""
        assert link.session.hello is not None
        origin = link.session.hello.origin
        held = self._store.applied_dict().get(origin, 0)
        return any(
            peer.receiver is not None and peer.sender is not None and peer.sender.acked.get(origin, 0) > held
            for peer in self._membership.members()
        )

    def _records_from(self, link: Receiver) -> bool:
        """Whether the link's sender is in another region, and this region is not new.

        A new region serves nobody yet, and its nodes bootstrap faster in parallel than through one log.
        """
        hello, own = link.session.hello, self._membership.identity.region
        if not self._is_recording or hello is None or hello.region == own:
            return False
        applied = self._store.applied_dict()
        if any(origin >> 16 == hello.store_id for origin in applied):
            return True
        # The sender may have been added, or have got a new store, during the outage.
        return any(region != own and origin in applied for origin, (region, _) in origin_names(self._store).items())

    def _apply(self, link: Receiver, data: bytes) -> Dependency | Joining | LaterTransactions | Need | None:
        assert self._database is not None
        kind, id_ = peek_batch(data)
        cause: Dependency | Joining | LaterTransactions | Need | None
        if kind not in RECORDS and id_ not in self._unrecorded and self._records_from(link):
            cause = apply_and_record(self._database, data)
            self._received[link] = id_
        else:
            store = self._store
            cause = store.apply_batch(data) if link.waived is None else store.apply_in_order(data, link.waived)
            if kind not in RECORDS:
                if id_ not in self._unrecorded:
                    self._unrecorded.append(id_)
                return cause
            if id_:
                self._replayed[link] = id_
                self._on_replay()
        self._on_batch()
        if cause is None and (kind in CLAIMS or kind == CLAIM_RECORD):
            self._end_resync(id_)
        elif id_:
            now = link.session.heard_at
            self._resyncs.setdefault(id_, _Resync(now, now)).advanced_at = now
        return cause

    def _end_resync(self, id_: int) -> None:
        self._resyncs.pop(id_, None)
        # The other replicas' streams wait at the claim until this node acknowledges it.
        for link in self._links.values():
            if isinstance(link, Receiver):
                link.report_positions()
