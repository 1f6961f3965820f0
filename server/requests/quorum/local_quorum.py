"""What Python needs of this region's quorums and leaders, obtained by commands on the reactor's request path."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from everwrite.errors import Recovering
from everwrite.server.commands.handlers.command_table import keys_of
from everwrite.server.commands.resp.decoding import error_text
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_flags import ASK, LEADERLESS
from everwrite.server.requests.rpc.error_replies import exception_of
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.requests.rpc.rpc import no_answer

if TYPE_CHECKING:
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["LocalReplicas"]


class LocalReplicas:
    """The replicas of this region. `timeout_seconds` is the default timeout of a request."""

    def __init__(self, coordination: Coordination, remote: Remote, timeout_seconds: float) -> None:
        self.serves, self.stores, self.vouches = coordination.serves, coordination.stores, coordination.vouches
        self.write_sets, self.partition_of = coordination.write_sets, coordination.partition_of
        self.has_leader, self.note_joined = coordination.has_leader, coordination.note_joined
        self._coordination = coordination
        self._remote = remote
        self._timeout_seconds = timeout_seconds

    @property
    def node(self) -> str:
        """This node's name."""
        return self._coordination.node

    async def read_quorum(self, keys: Sequence[bytes], seconds: float) -> None:
        """Join what a majority of the replicas has of these keys into this store, whichever node leads.

        Raises `Unavailable`, `Recovering` or `ReadTimeout`.
        """
        reply = await self._remote.run_here(_exists(keys), Level.LOCAL_QUORUM, 2, seconds, flags=LEADERLESS)
        if reply is None:
            raise Recovering("this node does not serve the key; nothing was done: try again", required=1, alive=0)
        _check(reply)

    async def include_leader(self, keys: Sequence[bytes], seconds: float, *, stored: bool = True) -> None:
        """Return once the leaders of these keys have, under a valid lease, what a majority holds of them by now.

        Later leaders get it in their takeover. `stored`: this store has it. Raises `Unavailable` or `ReadTimeout`.
        """
        if not self._coordination.leadership.shown.leased:
            return
        deadline, request = trio.current_time() + seconds, _exists(keys)
        # At the leader this only checks the lease.
        reply = await self._remote.run_here(request, Level.LOCAL_QUORUM, 2, seconds) if stored else None
        if reply is None:
            left = deadline - trio.current_time()
            reply = await self._remote.run_anywhere(request, Level.LOCAL_QUORUM, 2, left, flags=ASK)
        _check(reply)

    def is_ordered(self, words: Sequence[bytes], level: int) -> bool:
        """Whether a command at this level (0: that of its keys) runs at a leader."""
        leased = self._coordination.leadership.shown.leased
        return leased and (level or self._coordination.level_of(keys_of(words))) > Level.ONE

    async def confirm(self, words: Sequence[bytes], reply: bytes, protocol: int) -> bytes:
        """What to send for a read whose `reply` Python has just computed at the leader.

        That is `reply` once a majority holds this node's writes to the keys, or else the next leader's reply.
        """
        seconds = self._timeout_seconds
        barrier = await self._remote.run_here(_exists(keys_of(words)), Level.LOCAL_QUORUM, protocol, seconds)
        if barrier is None:
            return await self._remote.run_anywhere(request_of(words), Level.LOCAL_QUORUM, protocol, seconds)
        return barrier if barrier.startswith(b"-") else reply


def _exists(keys: Sequence[bytes]) -> bytes:
    return request_of([b"EXISTS", *keys])


def _check(reply: bytes) -> None:
    if not reply:
        raise no_answer(writes=False)
    if reply.startswith(b"-"):
        raise exception_of(error_text(reply))
