"""The plan for a lost region: what stops with it, the steps that resume that elsewhere, and those that undo them.

Each step is an existing operation. Plans are derived from the current state, so the status shows what the command will
do, and repeating an interrupted command finishes it.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from everwrite.bindings import access
from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConfigError, StorageError
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.common.settings.global_config import is_witness
from everwrite.server.common.settings.global_settings import regional_in
from everwrite.server.common.settings.instance_settings import Instance, instance_in, instances_in
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.requests.homes.moves import Move, is_order, name_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.database_moves.service import Standby
    from everwrite.server.control.planning.planner import Planner
    from everwrite.server.requests.homes.drain_switch import DrainSwitch
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover

__all__ = ["RegionTakeover", "Step", "Usage", "View"]

_RECORDS: Final = b"taken-over/"


class Usage(msgspec.Struct, frozen=True):
    """The database numbers that have `keys` or `clients` at a node, and the regional `instances` that have keys."""

    keys: list[int] = []
    clients: list[int] = []
    instances: list[tuple[int, str]] = []


class View(NamedTuple):
    """The `usage` at each REGION/NODE that reports, and the regions that are `lost`: down or expelled.

    No majority finds the `unconfirmed` ones down, so the regions that report may be the side that is cut off.
    """

    usage: Mapping[str, Usage]
    lost: Collection[str]
    hears_witness: bool
    unconfirmed: Collection[str] = ()

    def in_region(self, region: str) -> list[Usage]:
        """The usage at the nodes of a region."""
        return [each for name, each in self.usage.items() if name.partition("/")[0] == region]


class Step(NamedTuple):
    """One step of a takeover. `run` does what `text` says, and resumes what is `stopped`.

    If it can do only a part, it returns a string that says so.
    """

    text: str
    run: Callable[[], Awaitable[object]] | None
    stopped: str = ""


class _Moved(msgspec.Struct, frozen=True):
    """A home that a takeover has moved from `region` `to` another. `was_automatic`: it has made the failover manual."""

    prefix: bytes
    region: str
    to: str
    was_automatic: bool


def _writes_of(move: Move) -> str:
    """The commands that need the home of a row."""
    name = name_of(move.prefix)
    return f"{name} (locks, pops, scripts)" if is_order(move.prefix) else f"writes to {name}"


@dataclass(eq=False)
class RegionTakeover:
    """Plans at one node. `selected()`: the database ids of its clients. `written` is called after a local write."""

    store: Database
    homes: Homes
    mover: Mover
    drain_switch: DrainSwitch
    standby: Standby
    configuration: ConfigAgent
    planner: Planner
    uses_etcd: bool
    selected: Callable[[], Collection[int]]
    written: Callable[[], object]

    def usage(self) -> Usage:
        """This node's part of a `View`. It is empty while no plan can need it."""
        try:
            return self._usage()
        except StorageError:
            return Usage()  # a failed store must still report

    def _usage(self) -> Usage:
        settings, expelled = self.configuration.document.settings, self.planner.state().expelled
        regions = {self.homes.region, *self.homes.regions(), *expelled}
        if regions <= self.homes.reachable().keys() and not self.taken_instances():
            return Usage()
        key_map, selected = key_map_of(settings, self.homes.region), self.selected()
        numbers = filter(key_map.has_instances, range(DATABASES))
        instances = [instance_in(settings, number, region) for number in numbers for region in sorted(regions)]
        return Usage(
            [number for number, count in enumerate(access.database_key_counts(self.store)) if count],
            [number for number, each in enumerate(key_map.ids) if each in selected],
            [each[:2] for each in instances if any(map(self._has_keys, key_map.stored_prefixes(each.id)))],
        )

    def _has_keys(self, prefix: bytes) -> bool:
        return any(key.startswith(prefix) for key, _ in access.keys(self.store, prefix, 1))

    def homed_in(self) -> dict[str, list[str]]:
        """By region, the commands that run only there."""
        found: dict[str, list[str]] = {}
        for move in self._rows():
            found.setdefault(move.region or "", []).append(_writes_of(move))
        return found

    def _rows(self) -> list[Move]:
        table = self.homes.table
        ordered = table.order_moves() if table.ordering.is_used else []
        return [move for move in (*ordered, *(move for move, _ in table.moves())) if move.region]

    def taken_instances(self) -> list[Instance]:
        """The instances that another region serves."""
        return [each for each in instances_in(self.configuration.document.settings) if each.holder]

    # -- taking over

    def steps(self, region: str, view: View, *, force: bool = False) -> list[Step]:
        """The steps that are left to take over a lost region. `force` is that of `Transfer`."""
        steps = []
        for name, stand_in in self.homes.drained().items():
            if stand_in == region and view.in_region(name):
                run = partial(self.drain_switch.drain, name, None, force=True)
                steps.append(Step(f"end the drain of {name}", run, f"all writes in the drained region {name}"))
        reporting = {name.partition("/")[0] for name in view.usage}
        regions = sorted(reporting, key=lambda name: (name != self.homes.region, name))
        for move in self._rows():
            # A home without a majority of its voters belongs to the first of them that is lost.
            is_outvoted = _is_outvoted(move, view)
            lost_voter = min({*move.voters} & {*view.lost}, default=None) if is_outvoted else None
            if region == (move.region if move.region in view.lost else lost_voter):
                steps.append(self._home_step(region, move, regions, is_outvoted=is_outvoted))
        return [*steps, *self._configuration_steps(region, view), *self._instance_steps(region, view, regions, force)]

    def _home_step(self, lost: str, move: Move, regions: list[str], *, is_outvoted: bool) -> Step:
        assert move.region is not None
        # A region that awaits the repair of its own late writes comes last.
        fenced = {fence.region for fence in self.homes.table.open_fences(move)}
        candidates = sorted(regions, key=lambda name: (name != move.region, name in fenced, name not in move.voters))
        if not (to := next((name for name in candidates if self._may_be_home(name, move.prefix)), "")):
            return Step("", None, _writes_of(move))
        moved = _Moved(move.prefix, move.region, to, bool(move.voters) and (is_outvoted or to not in move.voters))

        async def run() -> None:
            earlier = self._record(lost) or []
            self._save(lost, earlier if any(each.prefix == move.prefix for each in earlier) else [*earlier, moved])
            await self._move(move, to, force=True, automatic=False if moved.was_automatic else None)

        text = f"make {to} the home of {name_of(move.prefix)}" + ", with manual failover" * moved.was_automatic
        if to != move.region:
            text += f"; unreplicated writes of {lost} " + ("merge" if is_order(move.prefix) else "are set aside")
        return Step(text, run, _writes_of(move))

    def _may_be_home(self, region: str, prefix: bytes) -> bool:
        if is_order(prefix):
            return region not in self.homes.drained() and self.homes.table.may_store(region, prefix)
        return not self.planner.violation(Change(homes={prefix: Home(region)}, force=True))

    async def _move(self, move: Move, region: str, *, force: bool, automatic: bool | None) -> None:
        if is_order(move.prefix):
            await self.mover.move_order(move.prefix, region, force=force, automatic=automatic, pinned=move.pinned)
        else:
            await self.mover.move(move.prefix, region, force=force, automatic=automatic)

    def _configuration_steps(self, region: str, view: View) -> Iterator[Step]:
        own, document = self.homes.region, self.configuration.document
        voting = {name.partition("/")[0] for name in document.voters} or view.lost
        lacks_majority = not (self.uses_etcd or self.configuration.statistics()["configuration_changeable"])
        forced = lacks_majority and region in voting
        if forced or document.leader == region:
            text = f"let {own} lead the configuration" + f", without the votes of {region}" * forced
            run = partial(self.configuration.change, Wish(leader=own, forced=forced))
            yield Step(text, run, "changes of the configuration")

    def _instance_steps(self, region: str, view: View, regions: list[str], force: bool) -> Iterator[Step]:
        settings, chosen = self.configuration.document.settings, set[int]()
        for number, owner in sorted({each for usage in view.usage.values() for each in usage.instances}):
            if (instance := instance_in(settings, number, owner)).writer != region:
                continue
            stopped = f"the jobs and other regional keys in {instance}"
            orders = [Transfer(number, owner, owner, 0, force=True)] if owner in regions else []
            for to in regions:
                used = {each for usage in view.in_region(to) for each in (*usage.keys, *usage.clients)}
                # Applications use the low numbers.
                free = sorted({*range(1, DATABASES)} - {*used, *chosen, *regional_in(settings)}, reverse=True)
                orders += [Transfer(number, owner, to, alias, force) for alias in free]
            allowed = (
                each for each in orders if not self.planner.violation(Change(instance=each.applied_to(instance)))
            )
            if (order := next(allowed, None)) is None:
                yield Step("", None, stopped)
                continue
            chosen.add(order.alias)
            text = f"serve {instance} in {order.to} as database {order.alias or number}"
            yield Step(f"{text}; unreplicated writes are set aside", partial(self._transfer, region, order), stopped)

    async def _transfer(self, lost: str, order: Transfer) -> None:
        self._save(lost, self._record(lost) or [])
        await self._order(order)

    async def _order(self, order: Transfer) -> None:
        while await self.standby.order(order) is None:
            pass  # each call waits

    # -- handing back

    def taken_regions(self) -> list[str]:
        """The regions whose takeover has yet to be undone."""
        records = self.store.system_items(_RECORDS)
        names = (name.removeprefix(_RECORDS).decode() for name, record in records if record)
        return [name for name in names if name in (self.homes.region, *self.homes.regions())]

    def undo_steps(self, region: str) -> list[Step]:
        """The steps that are left to undo a region's takeover. None is forced, since that could set writes aside."""
        if region not in self.taken_regions():
            return []
        steps = []
        for moved in self._record(region) or ():
            move = self.homes.table.newest(moved.prefix)
            # A home that has moved on since stays there.
            home = moved.region if move.region == moved.to else move.region
            if home and (home != move.region or (moved.was_automatic and move.manual)):
                text = f"make {home} the home of {name_of(move.prefix)}"
                run = partial(self._move_back, region, moved, home)
                steps.append(Step(text + ", with automatic failover" * moved.was_automatic, run))
        for each in self.taken_instances():
            if each.region == region:
                hand_back = partial(self._order, Transfer(each.number, region, region))
                steps.append(Step(f"hand {each} back, which frees database {each.alias} in {each.holder}", hand_back))
        return steps

    async def _move_back(self, region: str, moved: _Moved, home: str) -> str | None:
        move = partial(self._move, self.homes.table.newest(moved.prefix), home, force=False)
        shortfall = None
        try:
            await move(automatic=moved.was_automatic or None)
        except ConfigError as error:
            if not moved.was_automatic:
                raise
            await move(automatic=None)  # the cluster may no longer have three voters
            shortfall = f"{home} is the home of {name_of(moved.prefix)}, but its failover stays manual: {error}"
        self._save(region, [each for each in self._record(region) or () if each != moved])
        return shortfall

    def forget(self, region: str) -> None:
        """End a region's takeover."""
        if self._record(region) is not None:
            self._save(region, None)

    def _record(self, region: str) -> list[_Moved] | None:
        stored = self.store.system_get(_RECORDS + region.encode())
        return msgspec.msgpack.decode(stored, type=list[_Moved]) if stored else None

    def _save(self, region: str, moved: list[_Moved] | None) -> None:
        self.store.system_set(_RECORDS + region.encode(), b"" if moved is None else msgspec.msgpack.encode(moved))
        self.store.commit()
        self.written()


def _is_outvoted(move: Move, view: View) -> bool:
    present = [name for name in move.voters if (view.hears_witness if is_witness(name) else name not in view.lost)]
    return bool(move.voters) and 2 * len(present) <= len(move.voters)
