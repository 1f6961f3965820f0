"""This region's part in GLOBAL_QUORUM, SERIAL and home-region writes, carried out by the reactor's request path."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import trio

from everwrite.crdt.tokens import positions_in
from everwrite.errors import Recovering
from everwrite.server.quorum.error_replies import exception_of
from everwrite.server.quorum.remote import request_of
from everwrite.server.quorum.rpc import no_answer
from everwrite.server.util.consistency import Level
from everwrite.server.util.request_flags import ASK, LEADERLESS

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.quorum.coordinator import Coordination
    from everwrite.server.quorum.remote import Remote

__all__ = ["LocalReplicas"]


class LocalReplicas:
    """The replicas of this region. `note_joined` is that of `Leases`; `on_write` is called after it has written."""

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        remote: Remote,
        *,
        note_joined: Callable[[Mapping[int, int]], bool],
        on_write: Callable[[], object],
    ) -> None:
        self.serves, self.executes = coordination.serves, coordination.executes
        self.stores, self.vouches = coordination.stores, coordination.vouches
        self.write_sets, self.partition_of = coordination.write_sets, coordination.partition_of
        self._store = store
        self._coordination = coordination
        self._remote = remote
        self._note_joined = note_joined
        self._on_write = on_write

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
            raise Recovering("this node doesn't answer for the key; nothing was done: try again", required=1, alive=0)
        _check(reply)

    def note_joined(self, keys: Sequence[bytes]) -> None:
        """This store's states of the keys are about to count toward a majority: tell the next leader's takeover."""
        if self._note_joined(positions_in(self._store.question(keys))):
            self._on_write()

    async def include_leader(self, keys: Sequence[bytes], seconds: float) -> None:
        """Return once the leaders of these keys have, under a valid lease, what a majority holds of them by now.

        Later leaders get it in their takeover. Raises `Unavailable` or `ReadTimeout`.
        """
        if not self._coordination.leased:
            return
        deadline = trio.current_time() + seconds
        by_partition: dict[int, list[bytes]] = {}
        for key in keys:
            if not self.executes(key, Level.LOCAL_QUORUM):
                by_partition.setdefault(self.partition_of(key), []).append(key)
        for group in by_partition.values():
            left = deadline - trio.current_time()
            _check(await self._remote.run_anywhere(_exists(group), Level.LOCAL_QUORUM, 2, left, flags=ASK))


def _exists(keys: Sequence[bytes]) -> bytes:
    return request_of([b"EXISTS", *keys])


def _check(reply: bytes) -> None:
    if not reply:
        raise no_answer(writes=False)
    if reply.startswith(b"-"):
        raise exception_of(reply[1:].decode("utf-8", "replace").rstrip())
