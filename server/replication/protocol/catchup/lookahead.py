"""Joins a pulled state together with the later transactions that it includes. Sans-I/O.

The sender answers a pull with the key's current state, because the value at the pulled update no longer exists. A later
transaction may have written that key. The receiver then applies its author's log up to that transaction as one atomic
group, with the state. So neither readers nor the replicas that follow this node get between the two.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from everwrite.api.database import Database
from everwrite.crdt.batch import Batch, decode_batch
from everwrite.crdt.clock import merge
from everwrite.crdt.need import Dependency, Joining, LaterTransactions, Need
from everwrite.replica.receiving.fused_groups import fuse_groups, note_transactions, pulled_bytes, waive_transactions
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import origin_names

__all__ = ["Lookahead", "Obstacle"]

# Of the batches that are searched for a transaction. A group is applied in one step, which clients wait for.
LOOKAHEAD_BYTES_MAX: Final = 4 << 20
LOOKAHEAD_CHANGES_MAX: Final = 20_000
# Of the pulled states that such a group may join, apart from the largest.
PULLED_BYTES_MAX: Final = 64 << 20
# How long a stream waits for them. Within a region, a quorum may be waiting for its acknowledgement.
LOCAL_WAIT_MS: Final = 300
REMOTE_WAIT_MS: Final = 5000
# A sender also counts the envelopes of its batches.
FULL_WINDOW_SHARE: Final = 0.9


class Obstacle(NamedTuple):
    """Why the stream cannot go on, and the batch that has met this `cause`."""

    cause: Dependency | Joining | Need
    data: bytes


class Lookahead:
    """Takes one link's stream to the transactions in pulled states.

    If they cannot be reached, the states are joined without them, and `PartialCopies` reports that.
    `database` is the engine behind `store`, which only the simulator wraps.
    """

    def __init__(self, store: Database, database: Database, link: Receiver, region: str, *, is_local: bool) -> None:
        self._store, self._database, self._link, self._region = store, database, link, region
        self._wait_ms = LOCAL_WAIT_MS if is_local else REMOTE_WAIT_MS
        self._arriving: dict[int, int] = {}  # the transactions in the first parts of a state
        self._targets: dict[int, int] = {}  # by origin, the transaction that the stream waits for
        self._began_ms = 0
        self._abandoned: dict[int, int] = {}  # until the log has passed these, further waits would be in vain too

    def note(self, need: Need, transactions: Mapping[int, int], *, is_whole: bool) -> None:
        """The store has been supplied with a state, or a part of it, that has these `Store.transaction_positions`."""
        self._arriving = merge(self._arriving, transactions)
        if not is_whole or not self._arriving:
            return
        ahead, self._arriving = self._unapplied(self._arriving), {}
        if not ahead:
            return
        # A leader orders its own region's transactions, and its uncommitted writes must keep their frames.
        remote = {origin for origin, (region, _) in origin_names(self._store).items() if region != self._region}
        note_transactions(self._database, need, {origin: at for origin, at in ahead.items() if origin in remote})

    def apply(
        self, positions: Mapping[int, int], data: bytes, backlog: Callable[[bytes], Iterable[bytes]]
    ) -> Obstacle | None:
        """Apply the logs up to the `positions` that the link's batch `data` has met. None: try that batch again.

        `backlog(data)` yields it and the held batches behind it. Raises what `Store.apply_in_order` raises.
        """
        if not self._unapplied(self._targets):
            self._began_ms = self._store.now_ms()
        self._targets = merge(self._targets, positions)
        if self._link.is_pulling and not self._is_overdue():
            return Obstacle(self._until_news(), data)  # the other answers may reach further
        batches = _decode_limited(backlog(data))
        if pulled_bytes(self._database) > PULLED_BYTES_MAX:
            self._abandon(self._targets)
        while self._unapplied(self._targets):
            if (obstacle := self._apply_earliest(data, batches)) is not None:
                return obstacle
        return None

    def _apply_earliest(self, data: bytes, batches: list[Batch]) -> Obstacle | None:
        """Once all targets are within reach, apply the log up to the earliest one."""
        applied, waived = self._store.applied_dict(), self._link.waived or frozenset()
        carried = {span.origin >> 16 for batch in batches for span in batch.spans if span.after < span.upto}
        groups: dict[int, bytes] = {}
        self._targets = self._unapplied(self._targets)
        for origin, timestamp in list(self._targets.items()):
            if applied.get(origin, 0) < self._abandoned.get(origin, 0):
                waive_transactions(self._database, origin, self._targets.pop(origin))
            elif origin >> 16 not in carried and origin >> 16 not in waived:
                return Obstacle(Dependency(origin, timestamp), data)
            elif (fused := fuse_groups(batches, origin, applied.get(origin, 0), timestamp)) is not None:
                groups[origin] = fused
            elif self._may_arrive(batches):
                return Obstacle(self._until_news(), data)
            else:
                self._abandon([origin])
        if not groups:
            return None
        fused = groups[min(groups, key=self._targets.__getitem__)]
        # Only this stream can bring the origins that it carries, so it must not wait for them.
        cause = self._store.apply_in_order(fused, waived | carried)
        if isinstance(cause, Need) and self._is_overdue():
            # Each answer can include a later transaction, which needs another pull.
            self._abandon(self._targets)
            return None
        if not isinstance(cause, LaterTransactions):
            return None if cause is None else Obstacle(cause, fused)
        if (further := merge(self._targets, cause.positions)) == self._targets:
            # A group has one origin. The others follow before anything is read.
            for origin, timestamp in cause.positions.items():
                waive_transactions(self._database, origin, timestamp)
        self._targets = further
        return None

    def _abandon(self, origins: Iterable[int]) -> None:
        for origin in list(origins):
            self._abandoned[origin] = self._targets.pop(origin)
            waive_transactions(self._database, origin, self._abandoned[origin])

    def _unapplied(self, positions: Mapping[int, int]) -> dict[int, int]:
        applied = self._store.applied_dict()
        return {origin: timestamp for origin, timestamp in positions.items() if applied.get(origin, 0) < timestamp}

    def _is_overdue(self) -> bool:
        return abs(self._store.now_ms() - self._began_ms) >= self._wait_ms

    def _may_arrive(self, batches: list[Batch]) -> bool:
        """Whether waiting can add to these batches: the sender stops at its window."""
        has_room = self._link.unapplied_bytes < FULL_WINDOW_SHARE * self._link.settings.window_bytes
        size, count = sum(len(batch.body) for batch in batches), sum(batch.count for batch in batches)
        return has_room and _is_within_limits(size, count) and not self._is_overdue()

    def _until_news(self) -> Joining:
        """Waits for the last answer or, without a pull, for another batch."""
        link = self._link
        was_pulling, size = link.is_pulling, link.unapplied_bytes

        def waits() -> bool:
            return not self._is_overdue() and (link.is_pulling if was_pulling else link.unapplied_bytes == size)

        return Joining((waits,))


def _is_within_limits(size: int, count: int) -> bool:
    return size < LOOKAHEAD_BYTES_MAX and count < LOOKAHEAD_CHANGES_MAX


def _decode_limited(backlog: Iterable[bytes]) -> list[Batch]:
    batches, size, count = [], 0, 0
    for data in backlog:
        batches.append(decode_batch(data))
        size, count = size + len(batches[-1].body), count + batches[-1].count
        if not _is_within_limits(size, count):
            break
    return batches
