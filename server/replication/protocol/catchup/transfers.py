"""What this node keeps of its unfinished transfers to one peer, so that they resume on the next connection. Sans-I/O.

The peer's `Hello` says how much of each it has received. Of these, only a resync outlasts a restart of this node.
"""

import math
from collections.abc import Mapping

from everwrite.replica.sending.resync_cursor import ResyncCursor
from everwrite.server.replication.protocol.catchup.answer_queue import QueuedAnswer
from everwrite.server.replication.protocol.catchup.saved_resyncs import SUSPENDED_SECONDS_MAX, SavedResyncs
from everwrite.server.replication.protocol.wire.messages import Pull

__all__ = ["PeerTransfers"]


class PeerTransfers:
    """The transfers to one peer.

    Attributes:
        resync: The cursor of a running or suspended resync.
        saved_as: The peer's name in the `SavedResyncs`.
        received: The peer's `Hello.transfers`. A transfer removes the entry at which it resumes.
    """

    def __init__(self) -> None:
        self.resync: ResyncCursor | None = None
        self.received: dict[int, int] = {}
        self.saved_as, self._saved = "", SavedResyncs(None, lambda _: None)
        self._rewound_at = 0  # the change of the `SavedResyncs` that has to be durable before the resync goes on
        self._expires_at = math.inf
        self._pulled: tuple[float, QueuedAnswer] | None = None  # with the time at which it expires

    def keep_in(self, saved: SavedResyncs, name: str) -> None:
        """Save the resync under the peer's name, and take the one from before a restart."""
        self._saved, self.saved_as = saved, name
        self.resync = saved.waiting.pop(name, self.resync)

    def connected(self, received: Mapping[int, int]) -> None:
        """Take `Hello.transfers` of a new connection."""
        self.received, self._expires_at = dict(received), math.inf
        if self._pulled is not None and self._pulled[1].parts.name not in self.received:
            self._pulled = None

    def disconnected(self, now: float, pulled: QueuedAnswer | None) -> None:
        """Suspend the transfers. `pulled` is the last large answer to a pull, if the peer may lack parts of it."""
        self._expires_at = now + SUSPENDED_SECONDS_MAX
        if pulled is not None:
            self._pulled = self._expires_at, pulled

    def expire(self, now: float) -> None:
        """Give up what has been suspended for too long."""
        if self._expires_at <= now:
            self.resync, self._expires_at = None, math.inf
        if self._pulled is not None and self._pulled[0] <= now:
            self._pulled = None

    def begin_resync(self) -> ResyncCursor:
        """The cursor of the suspended resync at the peer's position, or else a new one."""
        if self.resync is not None and self.resync.rewind(self.received.pop(self.resync.id, -1)):
            self._save()
            self._rewound_at = self._saved.changes
        else:
            self.resync, self._rewound_at = ResyncCursor(), 0
        self.resync.received, self.resync.on_mark = dict(self.received), self._save
        return self.resync

    def awaits_save(self) -> bool:
        """Whether a resumed resync has to wait for its position to be saved. If that has failed, it starts again."""
        if self._saved.written < self._rewound_at:
            return True
        if self._rewound_at and self._saved.is_stale and self.resync is not None:
            self.resync.plan = None
        self._rewound_at = 0
        return False

    def _save(self) -> None:
        if self.resync is not None:
            self._saved.save(self.saved_as, self.resync)

    def resume_pull(self, pull: Pull) -> QueuedAnswer | None:
        """The suspended answer to this pull, at the peer's position. The key may have changed since its snapshot."""
        if self._pulled is None or (answer := self._pulled[1]).request != pull:
            return None
        self._pulled = None
        answer.sent = answer.taken = self.received.pop(answer.parts.name, 0)
        return answer if answer.parts.is_prepared and 0 < answer.sent < len(answer.parts) else None
