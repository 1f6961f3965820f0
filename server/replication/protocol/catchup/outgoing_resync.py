"""The batches of a resync that this node sends, each released once the writes in its states are committed. Sans-I/O.

A resync normally takes the place of the log. Within a region it may be *interleaved* instead: the peer still needs the
leader's log for every commit, so that log keeps streaming, and the states go between its batches.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

from everwrite.errors import LogCutError
from everwrite.server.replication.protocol.catchup.committed_states import check_wait, poll_delay
from everwrite.server.replication.protocol.catchup.transfers import PeerTransfers
from everwrite.wal.damage import LogDamageError

__all__ = ["BLOCKING_WAIT_SECONDS", "INTERLEAVED_WAIT_SECONDS", "OutgoingResync"]

SAVE_POLL_SECONDS: Final = 0.01
# How long a batch waits for a commit before the resync starts over with committed states. The commit may depend on the
# receiver: at once if its log has stopped, and otherwise after an election, for example for the log of a dead replica.
BLOCKING_WAIT_SECONDS: Final = 0.25
INTERLEAVED_WAIT_SECONDS: Final = 3.0


class OutgoingResync:
    """One resync to a peer.

    Args:
        reason: Why the log does not serve the peer.
        begin: Starts or resumes the batches: of the current states, or with True of a committed view.
        gate: The node's `CommitGate`, or None without leases.
        wait_seconds: See `BLOCKING_WAIT_SECONDS`; infinite for a peer of another region.

    Attributes:
        held: The next batch, once it is read.
        due_at: The earliest time of the next step.
        partitions: Those that an interleaved resync covers, as a bitmap; empty: all.
        since: When the receiver of an interleaved resync began to lack something.
        sequence: Of its last batch. Only one is unacknowledged, so that writes queue behind little.
    """

    def __init__(
        self,
        reason: str,
        begin: Callable[[bool], Iterator[bytes]],
        transfers: PeerTransfers,
        gate: Any,
        wait_seconds: float,
    ) -> None:
        self.reason, self.held, self.due_at = reason, b"", -math.inf
        self.partitions, self.since, self.sequence = b"", math.inf, 0
        self.batches: Iterator[bytes] | None = None  # None until the first step
        self._begin, self._transfers, self._gate, self._wait_seconds = begin, transfers, gate, wait_seconds
        self._committed = False  # whether the batches come from a view
        self._awaited: Any = None  # the uncommitted writes in `held`
        self._held_at = math.inf

    @staticmethod
    def may_interleave(error: LogCutError) -> bool:
        """Whether a stream of fewer stores may get past what has stopped one. Damage stops every stream."""
        return not isinstance(error, LogDamageError)

    def peek(self, now: float) -> bytes | None:
        """The next batch if it may be sent. Empty: call again at `due_at`. None: the resync is over.

        Raises what `check_wait` and reading the store raise.
        """
        if not self.held:
            self.batches = self.batches or self._begin(self._committed)
            if self._transfers.awaits_save():
                self.due_at = now + SAVE_POLL_SECONDS
                return b""
            if not (batch := next(self.batches, None)):
                return batch  # empty while a view replays the log
            self.held, self._held_at = batch, now
            self._awaited = None if self._committed or self._gate is None else self._gate.exported(now, now)
        outcome = self._awaited is None or self._gate.pursue(now, self._awaited)
        if outcome:
            self._awaited = None
            return self.held
        check_wait(now - self._held_at)
        if outcome is False or now >= self._held_at + self._wait_seconds:
            self.start_over(committed=outcome is None and not self._gate.log_damage.blocks_replay())
        self.wait(now)
        return b""

    def wait(self, now: float) -> None:
        """Back off while the next batch cannot be sent."""
        self.due_at = now + poll_delay(now - self._held_at)

    def start_over(self, *, committed: bool = False) -> None:
        """Drop the next batch, and begin at the first key again."""
        self.batches, self.held, self._committed = None, b"", committed
