"""Enforces the open fences on a node's store, and says what the node may not do until its keys are repaired."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.database_keys import recorded_key
from everwrite.replica.receiving.fences import Fences, has_passed_fence
from everwrite.server.requests.homes.homes import refused

if TYPE_CHECKING:
    from collections.abc import Sequence

    from everwrite.api.database import Database
    from everwrite.server.requests.homes.generations import Generations
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["FenceGuard"]

POLL_SECONDS: Final = 0.05


class FenceGuard:
    """Applies the fences of `homes` to `store`. A fence is named by its prefix and epoch.

    Attributes:
        repaired: By fence, the cut behind which `FenceAgent` has looked for late writes. A later move can lower it.
        repairing: The fences whose repair has begun and not ended.
    """

    def __init__(self, store: Database, coordination: Coordination, homes: Homes, generations: Generations) -> None:
        self._store, self._homes, self._table, self._region = store, homes, homes.table, homes.region
        self._coordination, self._generations = coordination, generations
        self.fences = Fences(store, self._must_join, self._is_beyond_owner)
        self.repaired: dict[tuple[bytes, int], dict[int, int]] = {}
        self.repairing: set[tuple[bytes, int]] = set()
        self._guards: object = None
        self._declines = False
        homes.followers.append(self._enforce)
        self._enforce()

    def holds_horizon(self) -> bool:
        """Whether garbage collection has to wait, since a late write behind the horizon could not be told apart."""
        return has_passed_fence(self._store)

    def may_lead(self) -> bool:
        """False while this node may have late writes to keys that its region owns: at a leader they would take effect.

        A leader from before that stays. A node that is elected although it declines goes on declining, and hands over.
        """
        # The applied vector does not show the late writes of a state that `_must_join` has admitted.
        is_suspect = self._declines or (not self._coordination.leadership.shown.tenure and self.holds_horizon())
        self._declines = is_suspect and self._awaits_repair()
        return not self._declines

    def _awaits_repair(self) -> bool:
        owned = (move for move in self._table.known() if self._table.writer_of(move) == self._region)
        fences = {(move.prefix, fence.epoch) for move in owned for fence in self._table.open_fences(move)}
        return not fences <= self.repaired.keys() - self.repairing

    async def check_replica(self, key: bytes, seconds: float) -> None:
        """Raise `Unavailable` unless this node's state of a key is in the owner's history within half of `seconds`."""
        deadline = trio.current_time() + seconds / 2
        await self._generations.check(key, seconds)
        while self.fences.is_tainted(key):
            if trio.current_time() >= deadline:
                raise refused(
                    "the key has late writes of a former home, and awaits its repair; nothing was done "
                    "(required 1, alive 0)"
                )
            await trio.sleep(POLL_SECONDS)

    async def check_owned(self, keys: Sequence[bytes], seconds: float) -> None:
        """As `check_replica`, for those keys that have an owner."""
        if owned := [key for key in keys if self._table.has_own(key)]:
            if self._table.is_outdated():  # the log that has just arrived may hold the move
                self._homes.refresh()
            for key in owned:
                await self.check_replica(key, seconds / len(owned))

    def _enforce(self) -> None:
        if self._table.guards != self._guards:
            self._guards = self._table.guards
            self.fences.configure(self._table.guards)

    def _is_beyond_owner(self, key: bytes) -> bool:
        """Whether a residency rule keeps a key from its owner, which then cannot override its late writes."""
        residency = self._table.residency
        (move,) = self._table.moves_of([recorded_key(key)]) if residency.active else [None]
        return move is not None and not residency.allows(self._table.writer_of(move), key)

    def _must_join(self, key: bytes, origin: int) -> bool:
        """Whether this node cannot wait for the repair of a state, because that or a quorum is waiting for it."""
        (move,) = self._table.moves_of([recorded_key(key)])
        if move is None:
            must = True
        elif (owner := self._table.writer_of(move)) == self._region:
            leader = self._coordination.leadership.leader_of(self._coordination.partition_of(key))
            must = leader == self._coordination.node or origin >> 16 in self._table.stores_of(owner)
            # Its own overrides wait for the cut, which a survey may report as applied only once it has all states.
            must = must or (bool(self._coordination.leadership.shown.tenure) and self._table.lacks_cut(move))
            self._declines |= must and leader != self._coordination.node  # also if it leads other partitions
        else:
            must = any(fence.region == self._region for fence in move.fences)
        if must:
            self.repaired.clear()
        return must
