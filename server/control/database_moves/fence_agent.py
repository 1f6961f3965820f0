"""The I/O shell of fences: every node repairs its keys; the owner adopts, overrides and closes."""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.need import LateWrite
from everwrite.errors import EverwriteError, Unavailable, shown_key
from everwrite.server.commands.handlers.internal.overriding import Override
from everwrite.server.common.util.refusal_texts import without_counts
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.late_sets import LateSet
from everwrite.server.control.database_moves.late_writes import LateWrites
from everwrite.server.control.database_moves.messages import Late
from everwrite.server.control.operations.runner import UNTIL_WOKEN, LongOperation, Runner
from everwrite.server.replication.protocol.wire.request_kinds import INSTANCES
from everwrite.server.requests.homes.home_table import Stage
from everwrite.server.requests.homes.moves import Fence, Move, name_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.control.database_moves.early_states import EarlyStates
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.late_sets import LateSets
    from everwrite.server.control.database_moves.transfers import InstanceMoves
    from everwrite.server.requests.homes.fence_guard import FenceGuard
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.regional_databases import RegionalDatabases
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["FenceAgent"]

logger = logging.getLogger("everwrite.standby")

POLL_SECONDS: Final = 0.05
CLOSE_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 0.25
RETRY_SECONDS_MAX: Final = 5.0
ASK_SECONDS: Final = 60.0
# A step that has failed for this long is a problem in the status.
PATIENCE_SECONDS: Final = 20.0


class FenceAgent(Runner):
    """Takes the fences of `homes` through their stages. `guard` enforces them meanwhile."""

    kind = "fence"

    def __init__(
        self,
        store: Database,
        coordination: Coordination,
        homes: Homes,
        guard: FenceGuard,
        databases: RegionalDatabases,
        transfers: InstanceMoves,
        jobs: KeyJobs,
        early: EarlyStates,
        late_sets: LateSets,
    ) -> None:
        self._store, self._homes, self._table, self._databases = store, homes, homes.table, databases
        self._transfers, self._jobs, self._early, self._late_sets = transfers, jobs, early, late_sets
        self._coordination, self._region = coordination, homes.region
        self._guard, self._fences = guard, guard.fences
        # Steps are named by their prefix, and the epoch of a fence or 0. Failures have their beginning and last cause.
        self._busy: set[tuple[bytes, int]] = set()
        self._failures: dict[tuple[bytes, int], tuple[float, str]] = {}
        # The overrides of large keys that are under way, by key and positions. They outlast a request's deadline.
        self._cursors: dict[tuple[bytes, str], bytes] = {}
        self._overriding = trio.Lock()
        homes.followers.append(self.wake)

    async def step(self, nursery: trio.Nursery) -> float:
        """Start what the table asks of this node."""
        self._homes.refresh()
        due = [m for m in self._table.known() if self._table.open_fences(m) or self._table.lacks_copy(m)]
        steps: dict[tuple[bytes, int], Callable[[], Awaitable[None]]] = {
            (move.prefix, 0): partial(self._clear_owner, move) for move in self._table.retired()
        }
        for move in due if self._coordination.node in self._homes.data_nodes(self._region) else ():
            if move in self._table.served():
                steps[move.prefix, 0] = partial(self._advance, move)
            for fence in self._table.open_fences(move):
                steps[move.prefix, fence.epoch] = partial(self._repair, move, fence)
        self._failures = {name: each for name, each in self._failures.items() if name in steps}
        for name in steps.keys() - self._busy:
            self._busy.add(name)
            nursery.start_soon(self._run_step, name, steps[name])
        # The table shows neither a new coordinator nor, before the adoption, a lease or a cut.
        pause = POLL_SECONDS if any(map(self._table.lacks_adoption, due)) else CLOSE_SECONDS
        return pause if due or steps else UNTIL_WOKEN

    async def _run_step(self, name: tuple[bytes, int], step: Callable[[], Awaitable[None]]) -> None:
        began = self._failures.get(name, (trio.current_time(),))[0]
        try:
            await step()
            self._failures.pop(name, None)
        except EverwriteError as error:
            cause = without_counts(error)
            problem = f"the {'repair' if name[1] else 'move'} of {name_of(name[0])} waits: {cause}"
            if self._failures.get(name) != (began, problem):
                logger.warning("%s [event=home_seal_failed]", problem)
            self._failures[name] = began, problem
            await trio.sleep(min(RETRY_SECONDS + (trio.current_time() - began) / 10, RETRY_SECONDS_MAX))
        finally:
            self._busy.remove(name)

    def problems(self) -> list[str]:
        """The moves and repairs that this node has been unable to advance for long."""
        found = [text for began, text in self._failures.values() if trio.current_time() > began + PATIENCE_SECONDS]
        return found + [
            f"{self._region} writes nothing to {name_of(move.prefix)}, since its leader {self._coordination.node} may "
            "have late writes of a former home: start another replica, move the keys to another region, or repeat "
            "their move with `--force --merge`"
            for move in self._table.served()
            if self._table.has_late_writes(move)
        ]

    def operations(self) -> Iterator[LongOperation]:
        """One for each open fence."""
        for move in self._table.known():
            for fence in self._table.open_fences(move):
                owner = [self._table.writer_of(move)]
                phases = [
                    (
                        "adopt",
                        owner * self._table.lacks_adoption(move),
                        "collecting the writes that other regions hold",
                    ),
                    ("end", self._awaited(move, fence, "ended", [fence.region]), "yet to hand in its late writes"),
                    ("repair", self._awaited(move, fence, "repaired"), "yet to repair its keys"),
                    ("close", owner, "closing the fence"),
                ]
                done, (phase, nodes, doing) = next(each for each in enumerate(phases) if each[1][1])
                yield LongOperation(
                    f"{self.kind}:{fence.epoch:x}", f"late writes of {fence.region} to {name_of(move.prefix)}", phase,
                    done, len(phases), dict.fromkeys(nodes, doing), "the keys have a new writer",
                )  # fmt: skip

    def _awaited(self, move: Move, fence: Fence, stage: Stage, regions: Sequence[str] = ()) -> list[str]:
        """The data nodes of some regions, by default all, that have not reached a stage."""
        regions = regions or (self._region, *self._homes.regions())
        return [f"{region}/{node}" for region in regions for node in self._homes.unmarked(move, fence, stage, region)]

    # -- every node -------------------------------------------------------------------------------

    async def _clear_owner(self, retired: Move) -> None:
        """Let any region delete a replaced generation. Deletes that are forwarded one by one would time out."""
        # Every node makes the same move.
        await self._homes.spread(Move(retired.prefix, retired.epoch + 1, retired.by, None, {}))

    def _redacted(self, write: LateWrite) -> LateWrite:
        """A late write without the names of those keys of its transaction that are more restricted than its own."""
        regions, goes_with = dict.fromkeys(self._homes.regions()), self._table.residency.is_stored_with
        return write._replace(applied=tuple(key for key in write.applied if goes_with(key, [write.key], regions)))

    async def _repair(self, move: Move, fence: Fence) -> None:
        name = move.prefix, fence.epoch
        if fence.cut is None or not self._table.has_reached(move, fence, "adopted"):
            return
        if self._guard.repaired.get(name) != fence.cut:
            self._guard.repaired[name] = fence.cut
            late = LateWrites(self._store, self._fences, name, self.override)
            try:
                keys = await self._early.keys_beyond(move, fence)
                self._note_tainted(name, await trio.to_thread.run_sync(late.tainted, keys))
                await late.repair(keys, fence.cut, self._table.stores_of(fence.region))
                if self._table.end_fences(move, [fence]):
                    self._commit()
                    # Until then this node has gone on removing expired keys.
                    await late.repair(await self._early.keys_beyond(move, fence), fence.cut, ())
            except EverwriteError:
                self._guard.repaired.pop(name, None)
                raise
            self._note_tainted(name, [])
        is_due = not self._table.has_reached(move, fence, "repaired", self._store.store_id)
        if is_due and name in self._guard.repaired and not self._homes.unmarked(move, fence, "ended", fence.region):
            self._table.mark(move, fence, "repaired", {}, self._store.store_id)
            self._commit()

    def _note_tainted(self, name: tuple[bytes, int], keys: list[bytes]) -> None:
        if name in self._guard.repaired:  # otherwise a tainted state has been joined meanwhile
            self._guard.tainted[name] = sum(1 << each for each in {*map(self._coordination.partition_of, keys)})
            self._homes.refresh()

    async def override(self, asked: Late) -> list[str]:
        """Have the owner override and keep late writes. Returns the errors of single keys. Raises `Unavailable`."""
        self._homes.refresh()
        move = self._table.newest(asked.prefix)
        if self._table.residency.active:
            asked = replace(asked, writes=[*map(self._redacted, asked.writes)])
        if (owner := self._table.writer_of(move)) != self._region:
            return await self._pass_on(replace(asked, passed=(*asked.passed, self._region)), owner)
        fence = next((each for each in move.fences if each.epoch == asked.epoch), None)
        if fence is None or move not in self._table.served() or self._table.lacks_adoption(move):
            raise refused(f"{self._region} does not serve {name_of(asked.prefix)} yet, or any more")
        return [*(await self._override(move, fence, asked, adopts=False)).values()]

    async def _pass_on(self, asked: Late, owner: str) -> list[str]:
        """Send late writes to the owner; without a link to it, by way of the other regions."""
        allowed = self._table.residency.regions_of([each.key for each in asked.writes], self._homes.reachable())
        linked = [region for region in allowed if region not in asked.passed]
        failure = refused(f"its home {owner} is unreachable")
        for region in [owner] if owner in linked else linked:
            payload = msgspec.msgpack.encode(replace(asked, passed=(*asked.passed, *linked)))
            try:
                reply = await self._homes.ask_region(region, INSTANCES, payload, ASK_SECONDS)
                return msgspec.msgpack.decode(reply, type=list[str])
            except Unavailable as error:
                failure = error
        raise failure

    # -- the owner --------------------------------------------------------------------------------

    async def _override(self, move: Move, fence: Fence, late: Late, *, adopts: bool) -> dict[bytes, str]:
        """Run EW.OVERRIDE for each key until it is done. Returns the errors by key."""
        late_set, by_key, errors = LateSet.of(move, fence), defaultdict(list), {}
        keeps = self._late_sets.add(late_set)
        for write in late.writes:
            by_key[write.key, str(late.positions.get(write.key))].append(write)

        def command(key: bytes, positions: str) -> tuple[bytes, ...]:
            record, cursor = self._jobs.record_name(late_set, key) * keeps, self._cursors.get((key, positions), b"")
            asked = Override(
                by_key[key, positions], late_set.positions, record, late.positions.get(key, {}), adopts, cursor
            )
            return b"EW.OVERRIDE", key, msgspec.msgpack.encode(asked), *[b"ADOPT"] * adopts

        while names := [*by_key]:
            async with self._overriding:
                replies = await self._jobs.run_commands([command(*name) for name in names])
                for name, reply in zip(names, replies, strict=True):
                    if isinstance(reply, bytes):
                        self._cursors[name] = reply
                        by_key[name] = [each._replace(body=b"") for each in by_key[name]]
                        continue
                    del by_key[name]
                    self._cursors.pop(name, None)
                    if isinstance(reply, Exception):
                        # The status carries it to all regions.
                        shown = self._table.residency.is_stored_with(name[0], [], dict.fromkeys(self._homes.regions()))
                        errors[name[0]] = f"key {shown_key(name[0])}: {reply}" if shown else "a restricted key failed"
                    elif reply == 0 and not adopts:
                        logger.warning(
                            "the leader had late writes to %s [event=late_writes_merged]", shown_key(name[0])
                        )
        return errors

    async def _advance(self, move: Move) -> None:
        if self._table.end_fences(move, self._table.open_fences(move)):
            self._commit()
        # The first reachable data node coordinates. A second one would do no harm.
        if min(self._homes.reachable()[self._region]) != self._coordination.node:
            return
        if self._table.lacks_copy(move):
            await self._transfers.waive_copy(move)
        elif self._table.lacks_adoption(move):
            await self._adopt(move)
        else:
            for fence in self._table.open_fences(move):
                await self._close(move, fence)

    def _late_in(self, states: set[bytes], move: Move, fence: Fence) -> Late:
        name = move.prefix, fence.epoch
        return Late(*name, [write for state in states for write in self._fences.late_in(state, name)])

    async def _adopt(self, move: Move) -> None:
        states, fences = await self._early.fetch(move), self._table.open_fences(move)
        if self._table.newest(move.prefix) != move or not self._table.lacks_adoption(move):
            return
        for fence in fences:
            if self._table.has_reached(move, fence, "adopted"):
                states -= {write.body for write in self._late_in(states, move, fence).writes}
        for fence in fences:
            left = await self._override(move, fence, late := self._late_in(states, move, fence), adopts=True)
            await self._early.merge([each for each in late.writes if each.key in left])
        for fence in move.fences:
            if not self._table.has_reached(move, fence, "adopted"):
                self._table.mark(move, fence, "adopted", {})
        self._commit()
        logger.warning(
            "%s is written by %s now, and late writes of %s are kept apart [event=home_sealed]",
            name_of(move.prefix), self._region, move.fences[-1].region,
        )  # fmt: skip

    async def _close(self, move: Move, fence: Fence) -> None:
        """End a fence once no node has late writes, or can make any."""
        if self._awaited(move, fence, "repaired"):
            return
        found, own = await self._databases.survey_logs([self._region], {}), self._table.stores_of(self._region)
        if self._region in found.holding:
            overrides = {origin: at for origin, at in found.applied.items() if origin >> 16 in own}
            self._table.mark(move, fence, "closed", overrides)
            self._commit()
            await self._transfers.discard_if_empty(LateSet.of(move, fence), overrides)

    def _commit(self) -> None:
        self._store.commit()
        self._homes.apply_stored()
