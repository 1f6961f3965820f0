"""Key states for a replica without which the leader cannot commit. Sans-I/O.

A pull or a resync normally sends the current states, once their writes are committed. If that takes long, the commit
may be waiting for the receiver. It then gets older, committed states, and the rest from the log.
"""

import math
from typing import Final

from everwrite.bindings.committed_view import CommittedView
from everwrite.errors import PeerError
from everwrite.replica.repair.state_parts import StateParts
from everwrite.replica.store import Store
from everwrite.server.replication.protocol.wire.messages import Pull

__all__ = ["HOLD_SECONDS", "REBALANCE_REPLAY_BYTES", "CommittedStates", "check_wait", "poll_delay"]

# States wait for a commit at most this long. Their link is closed then.
HOLD_SECONDS: Final = 30.0
# Seconds until a pull gets committed states: at first, and while the view is open.
PULL_WAIT: Final = 0.1
OPEN_WAIT: Final = 0.005
IDLE_SECONDS: Final = 10.0
# A new replica pulls most keys that change, and writes wait for it if another replica fails. The log that a view has
# to replay first is limited to this while partitions move.
REBALANCE_REPLAY_BYTES: Final = 4 << 20
_USER_SPACE: Final = b"\x02"


def poll_delay(waited: float) -> float:
    """Seconds until the next request for commit positions, after a wait of so many."""
    return min(max(waited / 4, 0.002), 0.05)


def check_wait(waited: float) -> None:
    """Raise `PeerError` if states have waited too long for their commit."""
    if waited > HOLD_SECONDS:
        raise PeerError("the writes in its key states were not committed in time", cause="uncommitted")


class CommittedStates:
    """The committed states of `store` for one link."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._view: CommittedView | None = None
        self._used_at = -math.inf
        self._pulls = self._overtaken = self._timestamp = 0

    def number(self, pull: Pull) -> int:
        """Count a pull that has arrived, and return its number."""
        self._pulls += 1
        if pull.timestamp < self._timestamp:
            self._overtaken = self._pulls
        self._timestamp = pull.timestamp
        return self._pulls

    def pull_wait(self) -> float:
        """Seconds for which the answer to a pull should wait for a commit."""
        return PULL_WAIT if self._view is None else OPEN_WAIT

    def answer(self, now: float, pull: Pull, number: int, partitions: bytes) -> bytes | StateParts | None:
        """The state that the pulled update builds on; None until that is committed. Raises StorageError."""
        if partitions and pull.key.startswith(_USER_SPACE):
            # The peer may have stopped wanting the key since it pulled. Outside its partitions a view is not committed.
            bits = (8 * len(partitions)).bit_length() - 1
            mask = int.from_bytes(partitions, "little") | 1 << self._store.placement.partition_of(pull.key[1:], bits)
            partitions = mask.to_bytes(len(partitions), "little")
        if self._view is None or self._view.partitions != partitions:
            self.close()
            self._view = self.new_view(partitions)
        self._used_at = now
        # Answers keep their order, so none may hold up the pull of an earlier update. The receiver asks again.
        timestamp = 0 if number < self._overtaken else pull.timestamp
        return self._view.state_before(pull.key, pull.origin, timestamp, True)

    def new_view(self, partitions: bytes) -> CommittedView:
        """A view of these partitions (a bitmap; empty: all), which the caller closes."""
        return CommittedView(self._store, partitions)

    def close_if_idle(self, now: float) -> None:
        """Release the view if no pull has needed it for a while."""
        if now >= self._used_at + IDLE_SECONDS:
            self.close()

    def close(self) -> None:
        """Release the view's memory and table files."""
        if self._view is not None:
            self._view.close()
        self._view = None
