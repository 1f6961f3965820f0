"""Places the homes of ordered commands: it fills vacant rows, follows the use, and moves them for drains and operators.

The first living data node of each region acts. Regions that compete for a row without a region make ordinary concurrent
moves, which is safe because each reaches all regions that have ever run.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from everwrite.crdt.database_keys import DATABASES, client_key, database_of, database_prefix
from everwrite.errors import ConfigError, EverwriteError
from everwrite.server.common.settings.ordering import UNORDERED, local_order_hint, ordering_in
from everwrite.server.common.util.cadence import next_beat, next_poll
from everwrite.server.requests.homes.broadcast import USE, Broadcast
from everwrite.server.requests.homes.moves import ORDER_MARK, Move, keys_prefix, name_of
from everwrite.server.requests.homes.order_table import vacancies
from everwrite.server.requests.homes.order_use import SLICE_SECONDS, Following, RecentUse, Use

if TYPE_CHECKING:
    from everwrite.server.common.settings.global_settings import Settings
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["OrderSteward"]

logger = logging.getLogger("everwrite.homes")

LOOK_SECONDS: Final = 1.0
VACANT_SECONDS: Final = 0.05
# Between the turns of regions to fill a vacancy.
TURN_SECONDS: Final = 3.0
ASK_SECONDS: Final = 2.0


class OrderSteward:
    """Places the homes. `default` is the node's `ordering`, and `may_order()` says whether all nodes support it.

    `living()`: this region's reachable data nodes. `met()`: the regions that have ever run.
    `users()`: the regions by their numbers in the reactor.
    """

    def __init__(
        self,
        homes: Homes,
        mover: Mover,
        broadcast: Broadcast,
        frontend: Frontend,
        *,
        default: str,
        may_order: Callable[[], bool],
        living: Callable[[], Collection[str]],
        met: Callable[[], Collection[str]],
        users: Callable[[], Mapping[int, str]],
    ) -> None:
        self._homes, self._table, self._region, self._mover = homes, homes.table, homes.region, mover
        self._broadcast, self._frontend, self._default = broadcast, frontend, default
        self._may_order, self._living, self._met, self._users = may_order, living, met, users
        self._ordering = ordering_in({}, default)
        self.recent, self._following = RecentUse(), Following()
        self._vacant_since: dict[bytes, float] = {}
        broadcast.handlers[USE] = lambda _payload: msgspec.msgpack.encode(self.recent.latest)

    def follow(self, settings: Settings) -> None:
        """Apply the settings."""
        self._ordering = ordering_in(settings, self._default)
        self.review()
        self._homes.refresh()

    def review(self) -> None:
        """Turn ordering on or off, after a change of the regions or the version. It applies before the next move."""
        # A region that joins a new cluster can learn of its order rows before that has a cluster version.
        is_on = self._broadcast.regions() and (self._may_order() or self._table.order_moves())
        self._table.ordering = self._ordering if is_on else UNORDERED

    async def run(self) -> None:
        """Act, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._count)
            while True:
                self.review()
                if self._table.ordering != self._table.order_rows.ordering:
                    self._homes.refresh()
                await self._attempt(self._place)
                await (next_beat(VACANT_SECONDS) if self._vacant_since else next_poll(LOOK_SECONDS))

    async def _attempt(self, step: Callable[[], Any]) -> None:
        try:
            await step()
        except (EverwriteError, msgspec.MsgspecError) as error:
            logger.info("a home of ordered commands was not moved: %s [event=order_home_stays]", error)
            await trio.sleep(LOOK_SECONDS)

    # -- operators and drains

    async def move(
        self, number: int | None, region: str, *, force: bool = False, automatic: bool | None = None
    ) -> None:
        """Pin a database's home, or with None those of all, to a region. An empty region lets them follow the use.

        With `force`, None means the homes that cannot serve, if there are any. Raises `ConfigError` or `Unavailable`.
        """
        self._homes.refresh()
        if not self._table.ordering.is_used:
            raise ConfigError(
                "ordered commands have no home: that needs a second region, `everwrite upgrade finalize`, and "
                "`ordering = home`"
            )
        rows = self._table.order_moves()
        if force and region:
            reachable, unconfirmed = self._homes.reachable(), self._table.unconfirmed()
            rows = [each for each in rows if each.region not in reachable or each in unconfirmed or (
                each.region == self._region and not self._table.serves(each)
            )] or rows  # fmt: skip
        if number is not None:
            prefixes = [ORDER_MARK + database_prefix(number)]
        else:
            # The root row cannot be skipped, so that a region that may store nothing is refused.
            prefixes = [each.prefix for each in rows if not region or self._may_serve(region, each.prefix)]
        for prefix in prefixes or [ORDER_MARK]:
            if region:
                await self._mover.move_order(prefix, region, force=force, automatic=automatic, pinned=True)
            elif (row := self._table.newest(self._table.order_rows.row_of(keys_prefix(prefix)) or prefix)).pinned:
                await self._mover.move_order(row.prefix, row.region, force=force)

    async def leave(self, region: str, stand_in: str) -> None:
        """Move the homes of a region that is being drained, unless it is unreachable. Raises `Unavailable`."""
        self._homes.refresh()
        reachable = self._homes.reachable()
        for row in self._table.order_moves() if region in reachable else ():
            others = (each for each in (stand_in, *sorted(reachable)) if each != region and each in reachable)
            if row.region == region and (to := next((x for x in others if self._may_serve(x, row.prefix)), None)):
                await self._mover.move_order(row.prefix, to)

    # -- placement

    def _is_first(self) -> bool:
        return min(self._living(), default="") == self._broadcast.node

    def _may_serve(self, region: str, prefix: bytes) -> bool:
        return region not in self._table.drained() and self._table.order_rows.may_store(region, keys_prefix(prefix))

    async def _place(self) -> None:
        if crossed := self._frontend.levels.crossed:
            self._frontend.levels.crossed = 0
            await self._unite([number for number in range(DATABASES) if crossed >> number & 1])
        claims, now = self._claims(), trio.current_time()
        self._vacant_since = {each: self._vacant_since.get(each, now) for each in claims}
        if not (self._is_first() and self._table.confirmed) or self._frontend.loading:
            return
        for prefix in claims:
            turns = [each for each in sorted(self._homes.reachable()) if self._may_serve(each, prefix)]
            # A row whose region seems to be gone gets one more turn, in which this node may learn of that region.
            turn = turns.index(self._region) + bool(self._table.newest(prefix).region)
            if now >= self._vacant_since[prefix] + turn * TURN_SECONDS:
                await self._move(prefix, self._region, "they had none", force=True)
        if not self._broadcast.regions():
            for row in self._table.order_moves():
                await self._mover.move_order(row.prefix, None, force=True)
        elif (stand_in := self._table.drained().get(self._region)) is not None:
            await self.leave(self._region, stand_in)
        else:
            await self._pass_on_excluded()

    def _claims(self) -> list[bytes]:
        """The rows without a region that this node may take: the root at first, and those of regions that are gone."""
        regions, homes = self._broadcast.regions(), dict(self._table.order_rows.regions)
        if not (self._table.ordering.is_used and self._is_first() and all(regions.get(x, [x]) for x in self._met())):
            return []
        gone = [prefix for prefix, region in homes.items() if region and region not in (self._region, *regions)]
        return [each for each in (gone if ORDER_MARK in homes else [ORDER_MARK]) if self._may_serve(self._region, each)]

    async def _pass_on_excluded(self) -> None:
        """Give a home to keys that this region's rows cover, and that it may not store. No other region does so."""
        for prefix in vacancies(self._table.order_rows):
            rows, keys = self._table.order_rows, keys_prefix(prefix)
            row, regions = rows.row_of(keys), [x for x in self._homes.reachable() if self._may_serve(x, prefix)]
            if regions and row and rows.is_vacant(keys) and self._table.serves(self._table.newest(row)):
                await self._move(prefix, min(regions), f"{self._region} may not store their keys")

    async def _unite(self, numbers: Collection[int]) -> None:
        """Give one home to databases that a command has used together, and to their buckets that it can have used."""
        rows, region = self._table.order_rows, self._table.drained().get(self._region, self._region)
        used = {rows.row_of(database_prefix(number)) for number in numbers}
        buckets = (own for prefix, _ in rows.regions if client_key(own := keys_prefix(prefix)))
        used |= {ORDER_MARK + each for each in buckets if database_of(each) in (0, *numbers)}
        # The client's region may store every key of its command.
        united = [x for x in self._table.order_moves() if x.prefix in used and self._may_serve(region, x.prefix)]
        if len({each.region for each in united}) > 1 and all(each.cut is not None for each in united):
            for each in united:
                if (each.region, each.pinned) != (region, True):
                    await self._move(each.prefix, region, "a command has used keys of two homes", pinned=True)

    async def _move(self, prefix: bytes, region: str, cause: str, *, force: bool = False, pinned: bool = False) -> None:
        await self._mover.move_order(prefix, region, force=force, pinned=pinned)
        logger.info("%s is now the home of %s, because %s [event=order_home_moved]", region, name_of(prefix), cause)

    # -- the use

    async def _count(self) -> None:
        while True:
            await next_poll(SLICE_SECONDS)
            (counts, keys), users = self._frontend.levels.use.take(), {**self._users(), 0: self._region}
            uses = [Use(users[region], number, count) for (region, number), count in counts.items()]
            # Status reaches every region, so it names no key that one of them may not store.
            may_store, regions = self._table.order_rows.may_store, self._broadcast.regions()
            keys = [x if all(may_store(name, x) for name in regions) else database_prefix(database_of(x)) for x in keys]
            self.recent.add(uses, sum(each.count for each in uses if each.region != self._region), keys)
            if self._is_first() and any(map(self._follows_use, self._table.order_moves())):
                await self._attempt(self._follow_use)
            else:
                self._following = Following()

    def _follows_use(self, row: Move) -> bool:
        return row.region == self._region and not row.pinned and self._table.serves(row)

    async def _follow_use(self) -> None:
        answers = await self._broadcast.ask(self._region, USE, b"", ASK_SECONDS)
        if answers is None or answers.silent:
            return  # a move needs every node of its old home
        uses = [use for data in answers.by_node.values() for use in msgspec.msgpack.decode(data, type=list[Use])]
        # Database 0 comes last, because its row covers the databases that have none.
        for number, region in sorted(self._following.note(trio.current_time(), uses).items(), reverse=True):
            prefix = ORDER_MARK + database_prefix(number)
            row = self._table.newest(self._table.order_rows.row_of(keys_prefix(prefix)) or ORDER_MARK)
            if region == self._region or not (self._follows_use(row) and self._may_serve(region, prefix)):
                continue
            for other in map(database_prefix, () if number else self._following.used()):
                if other and self._table.order_rows.row_of(other) == ORDER_MARK:
                    await self._move(ORDER_MARK + other, self._region, "database 0 is leaving it")
            await self._move(prefix, region, "nearly all of them have come from there for a minute")

    # -- status

    def shown(self) -> list[dict[str, Any]]:
        """The homes of ordered commands."""
        return [
            {
                "name": name_of(each.prefix),
                "region": each.region,
                "pinned": each.pinned,
                "failover": "automatic" if each.next_voters else "manual",
            }
            for each in self._table.order_moves()
            if each.region and self._table.ordering.is_used
        ]

    def rule_of(self, number: int, name: bytes) -> str:
        """Where the ordered commands of a global key without an owner run, for `everwrite why`."""
        if not self._table.ordering.orders(number, name):
            return "ordered commands: run in the client's region (ordering = local, one region, or not finalized)"
        row = self._table.order_rows.row_of(database_prefix(number) + name)
        home = self._table.newest(row or ORDER_MARK).region or "a home that is not chosen yet"
        prefix = b"".join(name.partition(b":")[:2]).decode(errors="replace")
        hint = f". {local_order_hint(prefix)}" if prefix.isprintable() and prefix else ""
        return f"ordered commands: run in {home}, with round trips from other regions (ordering = home){hint}"
