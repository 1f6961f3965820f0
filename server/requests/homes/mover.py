"""Moves the home of a bucket or database on an operator's request; moves.py has the steps."""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from everwrite.errors import ConfigError, EverwriteError, Unavailable
from everwrite.replica.store import take_timestamp
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.requests.homes.homes import UNDO_SECONDS, Homes, refused
from everwrite.server.requests.homes.moves import (
    Intent,
    Move,
    Owner,
    complete,
    database_with,
    is_order,
    keys_prefix,
    name_of,
)

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Mover"]


class Mover:
    """The coordinator at `node`. `electorate` is that of `LeaseAgent`, and `check_change` is `Planner.check`."""

    def __init__(
        self,
        store: Database,
        homes: Homes,
        *,
        node: str,
        electorate: Callable[[bytes], Awaitable[tuple[str, ...]]],
        check_change: Callable[[Change], Awaitable[None]],
    ) -> None:
        self._store, self._homes, self._table, self._region = store, homes, homes.table, homes.region
        self._electorate, self._check_change = electorate, check_change
        self._place, self._running = (homes.region, node), Counter[bytes]()

    async def move(
        self,
        prefix: bytes,
        region: str,
        *,
        force: bool = False,
        automatic: bool | None = None,
        seal: bool | None = None,
        planned: bool = False,
    ) -> None:
        """Make a region the home of the keys that begin with `prefix`; with an empty one, every region writes them.

        Every node must acknowledge the move, or with `force` the reachable ones. Raises `Unavailable`, and then the
        home is where it was. `automatic` is that of `Home.moved`, and `seal` that of `Change`. Raises `ConfigError` if
        either is impossible, or if the planner refuses the move. A `planned` move is part of a larger change, which has
        decided on its `Home.automatic`.
        """
        self._homes.refresh()
        if not planned:
            home = self._homes.current().get(prefix, Home("")).moved(region, automatic)
            try:
                await self._check_change(Change(homes={prefix: home}, force=force, seal=seal))
            except ConfigError as error:
                # Clients retry this refusal, since the region may still join or be restored.
                if region and region not in {self._region, *self._homes.regions()} - self._table.drained().keys():
                    raise refused(str(error)) from None
                raise
            automatic = home.automatic if region else automatic
        # Undoing a move renews the old home, so a node that may have missed a forced move must not begin one.
        if not force and (away := sorted(name for name, nodes in self._homes.regions().items() if not nodes)):
            raise refused(f"all nodes must acknowledge the move, but region {away[0]} can't be reached")
        voters = await self._voters(prefix, region, force=force, automatic=automatic)
        # A new row takes its keys out of the fences of the row around it.
        if (outer := self._table.moves_of([prefix])[0]) is not None and outer.prefix != prefix:
            await self._homes.await_repair(outer.prefix, "", every_node=True)
        forces_home = force and bool(region)
        merges = forces_home and seal is False
        await self._homes.await_repair(prefix, region, every_node=not forces_home, merges=merges)
        if merges:
            self._homes.merge_late_writes(prefix)
        before = self._table.newest(prefix)
        if not region and self._table.lacks_copy(before):
            raise refused(f"{name_of(prefix)} is being copied after its last move: try again")
        # In a database without a home, the homes of buckets apply again.
        owner = Owner(region or (None if database_with(prefix) else ""), voters, bool(region) and automatic is False)
        intent = Intent(self._place, voters, self._reached() * force, _owner_of(before))
        await self._carry_out(prefix, owner, intent, take_timestamp(self._store), fenced=forces_home and not merges)

    async def move_order(
        self,
        prefix: bytes,
        region: str | None,
        *,
        force: bool = False,
        automatic: bool | None = None,
        pinned: bool = False,
    ) -> None:
        """Give an order row to a region, or with None remove it. Raises `ConfigError` or `Unavailable`.

        Without `force`, every node of the old home must acknowledge the move. Other regions may be unreachable.
        """
        self._homes.refresh()
        before, reached, regions = self._table.newest(prefix), self._reached(), {self._region, *self._homes.regions()}
        # A new row takes its keys and its voters from the row that covers it.
        old = self._table.newest(self._table.order_rows.row_of(keys_prefix(prefix)) or prefix)
        if region and region not in regions - self._table.drained().keys():
            raise ConfigError(f"{region} is drained, or no region: choose one of {', '.join(sorted(regions))}")
        if region and not self._table.may_store(region, prefix):
            raise ConfigError(f"a residency rule keeps the keys of {name_of(prefix)} out of {region}")
        required = [old.region] if old.region and not force else []
        if away := sorted({region or self._region, *required} - {*reached}):
            raise refused(f"region {away[0]} can't be reached" + ": if it is down, add --force" * (away[0] != region))
        voters, manual = old.next_voters, old.manual if automatic is None else not automatic
        if automatic:
            voters = await self._electorate(prefix)
        elif manual or region not in voters:
            voters = ()  # `LeaseAgent` gives the row new ones
        # Present voters must know of a change among them, or they may elect another home.
        needs_all = before.next_voters not in ((), voters)
        if not force and old.cut is not None:
            # Repeating the present move changes nothing, and shows who would acknowledge the next one.
            await self._homes.tell_all(old, regions if needs_all else required, force=False)
        is_planned = not force and (needs_all or await self._all_answer(old, regions))
        intent = Intent(self._place, voters, () if is_planned else reached, _owner_of(before))
        owner, asked = Owner(region, voters, manual, pinned), None if force or is_planned else old.region
        await self._carry_out(prefix, owner, intent, take_timestamp(self._store), asked)

    async def _all_answer(self, present: Move, regions: Collection[str]) -> bool:
        """Whether every node acknowledges a complete move again. The next one then need not wait for a lease to end."""
        try:
            await self._homes.tell_all(present, regions if present.cut is not None else (), force=False)
        except Unavailable:
            return False
        return present.cut is not None

    async def set_voters(self, move: Move, voters: tuple[str, ...]) -> None:
        """Give the newest move of a prefix its first voters, or none. Raises `Unavailable`."""
        # The lowest epoch that is possible, so that an election or an operator's move wins.
        owner = Owner(move.region, voters, pinned=move.pinned)
        await self._carry_out(move.prefix, owner, Intent(self._place, voters, (), _owner_of(move)), 0)

    def is_moving(self, prefix: bytes) -> bool:
        """Whether this node is making a move of a prefix."""
        return self._running[prefix] > 0

    def age_ms(self, move: Move) -> int:
        """The time since an operator began a move. Resuming it does not reset that."""
        return self._store.now_ms() - (move.epoch >> 16)

    async def resume(self, interrupted: Move, *, force: bool) -> None:
        """Finish the newest move of a prefix, which has an intent. Raises `Unavailable`.

        Without `force`, every node must acknowledge it, even if the operator forced it.
        """
        assert interrupted.intent is not None
        # The lowest epoch that is possible, so that any later move of an operator wins.
        intent = replace(
            interrupted.intent, coordinator=self._place, forced_with=interrupted.intent.forced_with * force
        )
        owner = Owner(interrupted.region, intent.voters, interrupted.manual, interrupted.pinned)
        await self._carry_out(interrupted.prefix, owner, intent, 0)

    async def revert(self, interrupted: Move, *, force: bool) -> None:
        """Replace an unfinished move by one to its `former` owner. Raises `ConfigError` or `Unavailable`."""
        assert interrupted.intent is not None
        former = interrupted.intent.former
        assert former is not None
        home = Home(former.region or "", bool(former.voters))
        if not is_order(interrupted.prefix):
            await self._check_change(Change(homes={interrupted.prefix: home}, force=True, seal=False))
        if self._table.newest(interrupted.prefix) != interrupted:
            raise ConfigError("the move has progressed since it was listed: see `everwrite ownership`")
        # The cut may still reach the new home, which would then write beside the former one.
        required = interrupted.region if force else None
        intent = Intent(self._place, former.voters, self._reached() * force, None)
        await self._carry_out(interrupted.prefix, former, intent, take_timestamp(self._store), required)

    def _reached(self) -> tuple[str, ...]:
        return tuple(sorted({self._region, *(name for name, nodes in self._homes.regions().items() if nodes)}))

    async def _carry_out(
        self,
        prefix: bytes,
        owner: Owner,
        intent: Intent,
        timestamp: int,
        required: str | None = None,
        *,
        fenced: bool = False,
    ) -> None:
        """Begin and complete a move. All nodes of the region `required` must acknowledge it, even if it is forced."""
        before, force = self._table.newest(prefix), bool(intent.forced_with)
        move = self._table.begin(prefix, owner.region, timestamp, fenced=fenced)
        move = replace(move, intent=intent, manual=owner.manual, pinned=owner.pinned)
        self._running[prefix] += 1
        try:
            if required:
                await self._homes.tell_all(move, [required], force=False)
            cut = await self._stop_writes(before, move, force=force)
            # Only this step has voters: no election may begin while a node can still write under a manual move.
            await self._homes.announce(replace(complete(move, cut), voters=intent.voters, acknowledged=not force))
        finally:
            self._running -= Counter([prefix])

    async def _stop_writes(self, before: Move, move: Move, *, force: bool) -> dict[int, int]:
        known = sorted({self._region, *self._homes.regions()})
        try:
            return await self._homes.tell_all(move, known, force=force)
        except EverwriteError:
            # Undoing is safe, because only the old home has written these keys. That is not known if the move
            # before this one was unfinished.
            if before.cut is not None:
                undone = replace(before, epoch=move.epoch, by=move.by, acknowledged=False)
                with trio.move_on_after(UNDO_SECONDS, shield=True):
                    await self._homes.tell_all(undone, known, force=True)
            raise

    async def _voters(self, prefix: bytes, region: str, *, force: bool, automatic: bool | None) -> tuple[str, ...]:
        voters = self._table.newest(prefix).next_voters
        if automatic and not region:
            raise ConfigError("automatic failover needs a home region")
        if automatic is False or not region:
            return ()
        if not force:
            try:
                return await self._electorate(prefix)
            except ConfigError:
                if automatic:
                    raise
                return ()
        if (voters or automatic) and region not in voters:
            raise ConfigError(
                f"{region} does not vote on this home yet, and every node must acknowledge new voters: leave out "
                "--force, or choose manual failover"
            )
        return voters


def _owner_of(move: Move) -> Owner | None:
    return None if move.cut is None else Owner(move.region, move.voters, move.manual, move.pinned)
