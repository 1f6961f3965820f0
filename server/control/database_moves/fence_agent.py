"""The I/O shell of fences: it enforces them on every node, and at the owner adopts, overrides and closes."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.database_keys import recorded_key
from everwrite.errors import EverwriteError, shown_key
from everwrite.replica.fences import Fences
from everwrite.server.commands.handlers.overriding import KEPT_BYTES_MAX, Override
from everwrite.server.common.util.cadence import beat_after
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.control.database_moves.messages import Late
from everwrite.server.control.database_moves.seals import Seal
from everwrite.server.replication.protocol.request_kinds import INSTANCES
from everwrite.server.requests.homes.moves import Fence, Move, name_of

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.crdt.need import LateWrite
    from everwrite.server.control.database_moves.early_states import EarlyStates
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.seals import Seals
    from everwrite.server.control.database_moves.transfers import Transfers
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.regional_databases import RegionalDatabases

__all__ = ["FenceAgent"]

logger = logging.getLogger("everwrite.standby")

POLL_SECONDS: Final = 0.05
RETRY_SECONDS: Final = 0.25
CLOSE_SECONDS: Final = 1.0
ASK_SECONDS: Final = 10.0
# Late writes hold up the former owner's whole log, so other regions wait only this long for the owner's verdict.
PATIENCE_SECONDS: Final = 20.0
REQUEST_WRITES: Final = 500
REQUEST_BYTES: Final = 4 << 20


class FenceAgent:
    """Enforces the fences of `homes` on `store`.

    `neighbours()` gives the reachable data nodes of this region, and `log_ends(region)` how far the logs of a region
    are known to reach.
    """

    def __init__(
        self,
        store: Database,
        homes: Homes,
        databases: RegionalDatabases,
        transfers: Transfers,
        jobs: KeyJobs,
        early: EarlyStates,
        seals: Seals,
        *,
        place: tuple[str, str],
        stores: Callable[[], bool],
        neighbours: Callable[[], Collection[str]],
        expelled: Callable[[], Collection[str]],
        log_ends: Callable[[str], dict[int, int]],
    ) -> None:
        self._store, self._homes, self._table, self._databases = store, homes, homes.table, databases
        self._transfers, self._jobs, self._early, self._seals = transfers, jobs, early, seals
        self._region, self._node = place
        self._stores, self._neighbours, self._expelled, self._log_ends = stores, neighbours, expelled, log_ends
        self._arrived = trio.Event()
        token = trio.lowlevel.current_trio_token()
        self._fences = Fences(store, partial(token.run_sync_soon, self._wake, idempotent=True))
        self._guards: object = None
        self._busy: set[tuple[bytes, int]] = set()
        # By prefix, since when its owner has given no verdict.
        self._silent_since: dict[bytes, float] = {}
        self._causes: dict[bytes, str] = {}
        homes.followers.append(self._enforce)
        self._enforce()

    async def run(self) -> None:
        """Follow the table until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._request_verdicts)
            while True:
                own = [move for move in self._table.known() if self._table.writer_of(move) == self._region]
                due = [move for move in own if self._table.open_fences(move) or self._table.lacks_copy(move)]
                for move in due:
                    if self._coordinates(move) and move in self._table.served():
                        nursery.start_soon(self._advance, move)
                # The table shows neither a new coordinator nor, while a seal is missing, a lease or a cut.
                pause = POLL_SECONDS if any(map(self._table.lacks_seal, due)) else CLOSE_SECONDS
                with trio.move_on_at(beat_after(pause) if due else math.inf):
                    await self._homes.table_changed()

    def problems(self) -> list[str]:
        """The late writes that have held up their log for long."""
        return [
            f"replication from a former owner of {name_of(prefix)} waits for a repair: {self._causes.get(prefix, '')}"
            for prefix, since in self._silent_since.items()
            if self._fences.pending and trio.current_time() > since + PATIENCE_SECONDS
        ]

    async def await_older(self, prefix: bytes, region: str, *, force: bool) -> None:
        """Wait for the repair of a region on release 0.3, which would copy its late writes. Raises `Unavailable`."""
        if self._homes.older_nodes(region):
            await self._homes.await_repair(prefix, region, force=force)

    async def check_replica(self, key: bytes, seconds: float) -> None:
        """Raise `Unavailable` unless this node's state of a key is in the owner's history within half of `seconds`."""
        deadline = trio.current_time() + seconds / 2
        await self._databases.check_generation(key, seconds)
        while self._fences.is_tainted(key):
            if trio.current_time() >= deadline:
                raise refused("the key has late writes of a former home, and awaits its repair; nothing was done")
            await trio.sleep(POLL_SECONDS)

    # -- every node -------------------------------------------------------------------------------

    def _enforce(self) -> None:
        if self._table.guards != self._guards:
            self._guards = self._table.guards
            self._fences.configure(*self._table.guards)
            self._silent_since.clear()

    def _wake(self) -> None:
        self._arrived.set()

    async def _request_verdicts(self) -> None:
        while True:
            await self._arrived.wait()
            self._arrived = trio.Event()
            while self._fences.pending:
                async with trio.open_nursery() as nursery:
                    for move, fence, writes in self._by_fence([*islice(self._fences.pending, REQUEST_WRITES)]):
                        nursery.start_soon(self._request_verdict, move, fence, writes)

    def _by_fence(self, writes: Sequence[LateWrite]) -> list[tuple[Move, Fence | None, list[LateWrite]]]:
        groups, regions = defaultdict(list), self._table.store_regions()
        for write, move in zip(writes, self._table.moves_of(recorded_key(each.key) for each in writes), strict=True):
            groups[move.prefix if move else b"", regions.get(write.origin >> 16)].append(write)
        moves = [(self._table.newest(prefix), region, group) for (prefix, region), group in groups.items()]
        return [(m, next((f for f in m.fences if f.region == region), None), group) for m, region, group in moves]

    async def _request_verdict(self, move: Move, fence: Fence | None, writes: list[LateWrite]) -> None:
        size = 0
        writes = [each for at, each in enumerate(writes) if (size := size + len(each.body)) < REQUEST_BYTES or not at]
        try:
            overridden = set() if fence is None else await self._ask_owner(move, fence, writes)
            self._fences.decide([each for each in writes if each.key in overridden], overridden=True)
            if states := self._fences.decide([each for each in writes if each.key not in overridden], overridden=False):
                self._store.join_states(states)
        except EverwriteError as error:
            logger.debug("late writes to %s wait: %s [event=late_writes_held]", name_of(move.prefix), error)
            await trio.sleep(RETRY_SECONDS)

    async def _ask_owner(self, move: Move, fence: Fence, writes: list[LateWrite]) -> set[bytes]:
        """The keys whose late writes the owner has overridden. Raises `Unavailable` if they have to wait."""
        owner, since = self._table.writer_of(move), self._silent_since.setdefault(move.prefix, trio.current_time())
        sent = [each if len(each.body) <= KEPT_BYTES_MAX else each._replace(body=b"") for each in writes]
        request = msgspec.msgpack.encode(Late(move.prefix, fence.epoch, sent, self._log_ends(fence.region)))
        cause = f"{owner} has nodes of an older release"
        try:
            if not self._homes.older_nodes(owner):
                reply = await self._homes.ask_region(owner, INSTANCES, request, ASK_SECONDS)
                self._silent_since.pop(move.prefix, None)
                return msgspec.msgpack.decode(reply, type=set[bytes])
        except EverwriteError as error:
            if owner == self._region or trio.current_time() < since + PATIENCE_SECONDS:
                self._causes[move.prefix] = str(error)
                raise
            cause = str(error)
        logger.warning("late writes to %s are merged here: %s [event=late_writes_merged]", name_of(move.prefix), cause)
        return set()

    # -- the owner --------------------------------------------------------------------------------

    async def override(self, asked: Late) -> list[bytes]:
        """Override and keep late writes. Returns their keys, but for those that merge. Raises `Unavailable`."""
        self._homes.refresh()
        move = self._table.newest(asked.prefix)
        fence = next((each for each in move.fences if each.epoch == asked.epoch), None)
        if fence is None or move not in self._table.served() or self._table.lacks_seal(move):
            raise refused(f"{self._region} does not serve {name_of(asked.prefix)} yet, or any more")
        return await self._override(move, fence, asked.writes, asked.ends, adopts=False)

    async def _override(
        self, move: Move, fence: Fence, writes: list[LateWrite], ends: dict[int, int], *, adopts: bool
    ) -> list[bytes]:
        # The owner has kept all writes of a closed fence, and they may have been discarded since.
        seal, keeps = Seal.of(move, fence), fence in self._table.open_fences(move)
        by_key = defaultdict(list)
        for write in writes:
            by_key[write.key].append(write)
        commands = []
        for key, group in by_key.items():
            record = self._jobs.record_name(seal, key) if keeps else b""
            asked = Override(group, seal.positions, record, ends, adopts)
            commands.append((b"EW.OVERRIDE", key, msgspec.msgpack.encode(asked), *[b"ADOPT"] * adopts))
        if keeps:
            self._seals.add(seal)
        replies = dict(zip(by_key, await self._jobs.run_commands(commands), strict=True))
        for key, reply in replies.items():
            if reply != 1:
                cause = reply or "its leader has them already"
                logger.warning("late writes to %s are merged: %s [event=late_writes_merged]", shown_key(key), cause)
        return [key for key, reply in replies.items() if reply == 1]

    def _coordinates(self, move: Move) -> bool:
        """Whether this is the first data node that can advance a move. A second one would do no harm."""
        unable = () if self._table.lacks_copy(move) else self._homes.older_nodes(self._region)
        return self._stores() and all(self._node < other or other in unable for other in self._neighbours())

    async def _advance(self, move: Move) -> None:
        if (task := (move.prefix, move.epoch)) in self._busy:
            return
        self._busy.add(task)
        try:
            if self._table.lacks_copy(move):
                await self._transfers.waive_copy(move)
            elif self._table.lacks_seal(move):
                await self._adopt(move)
            else:
                for fence in self._table.open_fences(move):
                    await self._close(move, fence)
        except EverwriteError as error:
            logger.warning("the move of %s waits: %s [event=home_seal_failed]", name_of(move.prefix), error)
            await trio.sleep(RETRY_SECONDS)
        finally:
            self._busy.remove(task)

    async def _adopt(self, move: Move) -> None:
        late = [write for state in await self._early.fetch(move) for write in self._fences.late_in(state)]
        if self._table.newest(move.prefix) != move or not self._table.lacks_seal(move):
            return
        for _, fence, writes in self._by_fence(late):
            if fence is not None:
                adopted = set(await self._override(move, fence, writes, {}, adopts=True))
                self._fences.decide(left := [each for each in writes if each.key not in adopted], overridden=False)
                await self._early.merge(left)
        for fence in self._table.open_fences(move):
            self._seals.add(Seal.of(move, fence))
        for fence in move.fences:
            self._table.mark(move, fence, "adopted", {})
        self._commit()
        logger.warning(
            "%s is written by %s now, and late writes of %s are kept apart [event=home_sealed]",
            name_of(move.prefix), self._region, move.fences[-1].region,
        )  # fmt: skip

    async def _close(self, move: Move, fence: Fence) -> None:
        """End a fence once all nodes of its region have stopped writing, and this region has screened their logs."""
        ends = {} if fence.region in self._expelled() else await self._homes.stop_region(move, fence.region)
        if ends is None:
            return
        found = await self._databases.survey_logs([self._region], ends := self._logs_of(fence.region, ends))
        if found.behind or self._region not in found.holding:
            return
        # The first survey asks some nodes before the others have caught up.
        found = await self._databases.survey_logs([self._region], {})
        self._table.mark(move, fence, "closed", ends | self._logs_of(self._region, found.applied))
        self._commit()
        await self._transfers.discard_if_empty(Seal.of(move, fence), self._logs_of(self._region, found.applied))

    def _logs_of(self, region: str, applied: Mapping[int, int]) -> dict[int, int]:
        regions = self._table.store_regions()
        return {origin: at for origin, at in applied.items() if regions.get(origin >> 16, region) == region}

    def _commit(self) -> None:
        self._store.commit()
        self._homes.apply_stored()
