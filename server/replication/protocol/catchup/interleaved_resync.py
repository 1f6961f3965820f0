"""A resync within a region that does not interrupt the log which commits depend on. Sans-I/O.

A node can pass on other stores' updates only as states if it has cut them from its log, or has got them without state
records; that happens at any cluster version. Its neighbours still need the leader's log for every commit, so that log
keeps streaming, and the states go between its batches.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

from everwrite.errors import LogCutError
from everwrite.wal.damage import LogDamageError

__all__ = ["COMMIT_WAIT_SECONDS", "InterleavedResync"]

POLL_SECONDS: Final = 0.002
# Longer than an election. After that the commit may depend on the resync, for example for the log of a dead replica.
COMMIT_WAIT_SECONDS: Final = 3.0


class InterleavedResync:
    """The batches of one such resync, each released once the writes in its states are committed.

    `begin(committed)` starts the batches from the first key: of the current states, or of a committed view. `gate` is
    the node's `CommitGate`.

    Attributes:
        reason: Why the log does not serve the peer.
        partitions: Those that the resync covers, as a bitmap; empty: all.
        since: When the peer began to lack something.
        sequence: Of the last batch that was sent. Only one is unacknowledged, so that writes queue behind little.
        due_at: The earliest time of the next step.
    """

    def __init__(
        self, since: float, reason: str, partitions: bytes, gate: Any, begin: Callable[[bool], Iterator[bytes]]
    ) -> None:
        self.since, self.reason, self.partitions = since, reason, partitions
        self.sequence, self.due_at = 0, -math.inf
        self._gate, self._begin = gate, begin
        self._batches: Iterator[bytes] | None = None
        self._committed = False  # whether the batches come from a view
        self._held: bytes | None = None  # the next batch
        self._awaited: Any = None  # its uncommitted writes
        self._held_at = math.inf

    @staticmethod
    def helps(error: LogCutError) -> bool:
        """Whether a stream of fewer stores may get past what has stopped one. Damage stops every stream."""
        return not isinstance(error, LogDamageError)

    def peek(self, now: float) -> bytes | None:
        """The next batch if it may be sent; None: call again at `due_at`. Raises what reading the store raises."""
        if self._held is None:
            self._batches = self._batches or self._begin(self._committed)
            self._held, self._held_at = next(self._batches) or None, now
            if self._held is None:
                return None  # the view is replaying the log
            self._awaited = None if self._committed else self._gate.exported(now, now)
        outcome = self._awaited is None or self._gate.pursue(now, self._awaited)
        if outcome:
            self._awaited = None
            return self._held
        if outcome is False or now >= self._held_at + COMMIT_WAIT_SECONDS:
            self.start_over(committed=outcome is None and not self._gate.log_damage.blocks_replay())
        self.wait(now)
        return None

    def sent(self, sequence: int) -> None:
        """The batch from `peek` has left under this sequence number."""
        self._held, self.sequence = None, sequence

    def wait(self, now: float) -> None:
        """Back off while the next batch cannot be sent."""
        self.due_at = now + min(max(POLL_SECONDS, (now - self._held_at) / 4), 0.05)

    def start_over(self, *, committed: bool = False) -> None:
        """Drop the next batch, and begin at the first key again."""
        self._batches, self._held, self._committed = None, None, committed
