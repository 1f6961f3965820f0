"""The fail-stop rule for a node whose unflushed log is damaged.

A flush would get past the damage, but waits for a commit. The commit may wait for a replica that needs the damaged log,
or committed states, which come from a replay of that log. The node breaks this deadlock by stopping, so that its region
continues without it.
"""

import math
from typing import Final

from everwrite.errors import LogCutError, StorageError
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.ring.redundancy import is_dispensable
from everwrite.wal.damage import LogDamageError

__all__ = ["STOP_AFTER_SECONDS", "LogDamage"]

# Longer than an election, because a flush saves the store and its unreplicated writes at ONE.
STOP_AFTER_SECONDS: Final = 5.0


class LogDamage:
    """The last damage that senders have met in the log.

    Until the other replicas have every acknowledged write, the memtables may be the last copy of some, so the node
    keeps running.
    """

    def __init__(self, writes: OrderedWrites, membership: Membership) -> None:
        self._writes, self._membership = writes, membership
        self._error: LogDamageError | None = None  # the damage at the highest position, until a flush passes it
        self._stop_at = math.inf  # infinite unless the node is deadlocked, and its region can do without it

    def note(self, error: LogCutError) -> None:
        """Record the reason why the log cannot serve a peer."""
        if isinstance(error, LogDamageError) and (self._error is None or error.position > self._error.position):
            self._error = error

    def blocks_replay(self) -> bool:
        """Whether no flush has passed the damage yet."""
        if self._error is not None and self._error.position < self._writes.flushed_position:
            self._error = None
        return self._error is not None

    def check(self, now: float) -> None:
        """Call it periodically. Raises StorageError when the node has to stop."""
        stuck = self.blocks_replay() and self._writes.flush_waits and is_dispensable(self._membership, now)
        self._stop_at = min(self._stop_at, now + STOP_AFTER_SECONDS) if stuck else math.inf
        if self._error is not None and self._stop_at <= now:
            text = f"damage to the log keeps its last writes from being committed: {self._error.__cause__}"
            raise StorageError(text) from self._error
