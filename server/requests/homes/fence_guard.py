"""Enforces the open fences on a node's store, and says what the node may not do until its keys are repaired."""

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
    from everwrite.server.requests.homes.moves import Move
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["FenceGuard"]

POLL_SECONDS: Final = 0.05


class FenceGuard:
    """Applies the fences of `homes` to `store`. A fence is named by its prefix and epoch.

    Attributes:
        repaired: By fence, the cut behind which `FenceAgent` has looked for late writes. A later move can lower it.
        tainted: By fence, the partitions in which it has found late writes, as a mask.
    """

    def __init__(self, store: Database, coordination: Coordination, homes: Homes, generations: Generations) -> None:
        self._store, self._homes, self._table, self._region = store, homes, homes.table, homes.region
        self._coordination, self._generations = coordination, generations
        self.fences = Fences(store, self._must_join, self._is_beyond_owner)
        self.repaired: dict[tuple[bytes, int], dict[int, int]] = {}
        self.tainted: dict[tuple[bytes, int], int] = {}
        # By fence, the partitions that this node has led since before the adoption. Their late writes precede the
        # owner's first write, so they are a part of its history.
        self._adopting: dict[tuple[bytes, int], int] = {}
        self._guards: object = None
        homes.followers.append(self._enforce)
        coordination.leadership.tenure_watchers.append(self._leaders_changed)
        self._enforce()
        self._table.late_checks.append(lambda move, led: bool(self._suspect(move) & (self._held() if led else -1)))
        homes.refresh()

    def holds_horizon(self) -> bool:
        """Whether garbage collection has to wait, since a late write behind the horizon could not be told apart."""
        return has_passed_fence(self._store)

    def may_lead(self) -> bool:
        """False while this node may have late writes to keys that its region owns: as a leader it would not serve."""
        return not any(self._suspect(m) for m in self._table.known() if self._table.writer_of(m) == self._region)

    def _suspect(self, move: Move) -> int:
        """The partitions in which this node may have late writes that the owner's history lacks."""
        table, shown, found = self._table, self._coordination.leadership.shown, 0
        for fence in table.open_fences(move):
            name, every = (move.prefix, fence.epoch), (1 << (1 << self._coordination.partition_bits)) - 1
            if not table.has_reached(move, fence, "adopted"):
                if table.writer_of(move) == self._region and move.cut is not None and not table.lacks_cut(move):
                    self._adopting[name] = shown.leading if shown.leased else every
            elif not (
                table.has_reached(move, fence, "merged") or (not shown.leased and table.has_adopted(move, fence))
            ):
                found |= self.tainted.get(name, -self.holds_horizon()) & every & ~self._adopting.get(name, 0)
        return found

    def _held(self) -> int:
        """The partitions whose commands may run here."""
        shown = self._coordination.leadership.shown
        return shown.tenure if shown.leased else -1

    def _leaders_changed(self, _tenures: object) -> None:
        self._adopting = {name: mask & self._held() for name, mask in self._adopting.items()}
        if self._table.guards:
            self._homes.refresh()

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
            return True
        node, partition = self._coordination.node, self._coordination.partition_of(key)
        if (owner := self._table.writer_of(move)) != self._region:
            must = any(fence.region == self._region for fence in move.fences)
        elif self._coordination.leadership.leader_of(partition) == node:
            # A leader that serves can repair the sender instead.
            must = self._table.home_of(key) is not None
        else:
            # Its own overrides wait for the cut, which a survey may report as applied only once it has all states.
            awaits_cut = bool(self._coordination.leadership.shown.tenure) and self._table.lacks_cut(move)
            must = awaits_cut or origin >> 16 in self._table.stores_of(owner)
        for name in ((move.prefix, fence.epoch) for fence in move.fences if must):
            self.repaired.pop(name, None)
            self.tainted[name] = self.tainted.get(name, -1) | 1 << partition
            self._adopting[name] = self._adopting.get(name, 0) & ~(1 << partition)
        return must
