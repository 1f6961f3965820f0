"""Moves a regional instance to this region, as a takeover or a hand-back, and discards late writes.

The configuration pauses the instance, so a majority of the regions decides between competing takeovers. The move itself
is that of a home; docs/internals/protocols/moves.md has the protocol.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASE_ID_MAX,
    database_of,
)
from everwrite.errors import ConfigError, EverwriteError, Unavailable, VersionError
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.instance_settings import Instance, instance_in
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.common.util.refusal_texts import RefusalText, without_counts
from everwrite.server.control.config_sync.config_agent import Wish, refused
from everwrite.server.control.database_moves.intents import Intents
from everwrite.server.control.database_moves.late_sets import LateSet
from everwrite.server.control.database_moves.messages import Clear, Discard, LateKey, ListLate, Measure, Transfer
from everwrite.server.requests.homes.moves import Fence, Move, complete

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.late_sets import LateSets
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.regional_databases import Findings, RegionalDatabases

__all__ = ["InstanceMoves"]

logger = logging.getLogger("everwrite.standby")

CHANGE_ATTEMPTS: Final = 10
CATCH_UP_SECONDS: Final = 15.0
RETRY_SECONDS: Final = 0.05
# The `database` of a job on late records.
_NO_DATABASE: Final = DATABASE_ID_MAX


class InstanceMoves:
    """Carries out orders whose instance and regions exist.

    `regions()` gives the other regions with their reachable nodes, without the `expelled()` ones. Methods raise
    `ConfigError` for a refused order, or another `EverwriteError`.
    """

    def __init__(
        self,
        configuration: ConfigAgent,
        homes: Homes,
        databases: RegionalDatabases,
        jobs: KeyJobs,
        late_sets: LateSets,
        *,
        region: str,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        expelled: Callable[[], Collection[str]],
        now_ms: Callable[[], int],
        check_change: Callable[[Change], Awaitable[None]],
        intents: Intents,
    ) -> None:
        self._check_change, self._intents = check_change, intents
        self._configuration, self._databases, self._jobs, self._late_sets = configuration, databases, jobs, late_sets
        self._region, self.regions, self.expelled = region, regions, expelled
        self._homes, self._table, self._drained, self._now_ms = homes, homes.table, homes.drained, now_ms

    async def transfer(self, order: Transfer, *, resumes: bool = False) -> None:
        """Move an instance as ordered.

        `resumes`: only if the instance is still paused for this order. Its clients are not checked again.
        """
        # The decisions below need the current configuration.
        await self._change(Wish())
        before = self._instance(order.number, order.region)
        if resumes and not ((intent := self._intents.of(before)) and intent.order == order):
            return
        after = order.applied_to(before)
        # First, because the other refusals recommend --force, which can delete an expelled region's keys.
        await self._check_change(Change(instance=after, force=order.force))
        if order.merge:
            self._homes.merge_late_writes(before.move_prefix)
        is_known = before.moving or await self._homes.await_table(
            lambda: self._table.newest(before.move_prefix).epoch >= before.epoch, CATCH_UP_SECONDS
        )
        if not (is_known or order.force):
            raise refused(f"the last move of {before} has not replicated here yet: try again, or add --force")
        if before == after and is_known:
            # Settings that release 0.3 has stored can lack the pause of a move that names another owner.
            if (owner := self._table.newest(before.move_prefix).region) in (None, before.writer):
                return
            if not order.force:
                raise ConfigError(f"{owner} writes {before} since an interrupted move: once it is up, add --force")
        if resumes:
            # Until the cut, the holder can have acknowledged writes that this region lacks.
            if not order.force and self._table.newest(before.move_prefix).epoch < before.epoch:
                _check_holder(before, order, await self._databases.survey())
        elif before._replace(moving=False) != after:
            await self._check(before, order)
        await self._homes.await_repair(before.move_prefix, order.to, merges=order.force and order.merge)
        if order.to in self.expelled() and before.holder and not before.moving:
            await self._clear_unused(before)
        # A higher epoch makes the compare and set of an earlier coordinator fail, and voids its move.
        began_ms = max(self._now_ms(), max(before.epoch, self._table.newest(before.move_prefix).epoch) // 65536 + 1)
        # The `latest` generation of a paused instance is deleted as a partial copy, unless it is the current one.
        latest = before.latest if before.moving else before.generation
        moving = before._replace(moving=True, sealed_ms=began_ms, previous=before.generation, latest=latest)
        self._intents.record(order, before, moving)
        await self._replace(before, moving)
        try:
            move = await self._catch_up(moving, order)
        except EverwriteError:
            with suppress(EverwriteError):
                await self._replace(moving, before)
            raise
        self._homes.accept(move)
        async with trio.open_nursery() as nursery:
            # Writes need the move and the setting, in any order.
            nursery.start_soon(self._homes.spread, move)
            failure = await self._finish(move, moving, after._replace(sealed_ms=began_ms, previous=before.generation))
        if failure is not None:
            raise failure
        await self._databases.survey()
        logger.warning("%s is served by %s now [event=instance_moved]", after, after.writer)
        await self._clear_copy(before)

    async def _finish(self, move: Move, paused: Instance, after: Instance) -> EverwriteError | None:
        if not await self._homes.await_table(lambda: not self._table.lacks_adoption(move), CATCH_UP_SECONDS):
            return refused(f"{paused} waits for the writes that other regions hold: see `everwrite operations`")
        try:
            await self._replace(paused, after)
        except EverwriteError as error:
            return error
        return None

    async def _catch_up(self, paused: Instance, order: Transfer) -> Move:
        """The complete move of a paused instance, once this region has applied its cut."""
        self._homes.refresh()
        former = self._table.newest(paused.move_prefix).region or paused.writer
        # Other regions can have more of the instance's writes only if a writer does not answer.
        writers = {self._region, former, paused.writer, *self._drained().values()}
        if (stopped := await self._databases.survey_cut(writers)).silent or former in self.expelled():
            # A region that has only a part of the former owner's log cannot pass that on.
            relays = {
                each for each in self.regions() if not self._table.residency.plan.holes(former, each, self._region)
            }
            stopped = await self._databases.survey_cut(writers | relays)
        fenced = self._unheard(former, stopped)

        def cut_at(applied: Mapping[int, int], *, fenced: bool) -> Move:
            begun = self._table.begin(paused.move_prefix, order.to, paused.epoch, fenced=fenced)
            if begun.epoch != paused.epoch:
                raise refused(f"{paused} was moved concurrently: see `everwrite ownership`")
            # An expelled region could neither adopt nor close a fence.
            return complete(
                msgspec.structs.replace(begun, fences=()) if order.to in self.expelled() else begun, applied
            )

        move = cut_at(stopped.applied, fenced=fenced)
        deadline = trio.current_time() + CATCH_UP_SECONDS
        while not (await self._databases.survey_logs([self._region], move.cut or {})).holding:
            if trio.current_time() < deadline:
                await trio.sleep(RETRY_SECONDS)
            elif order.force:
                return cut_at((await self._databases.survey_cut([self._region])).applied, fenced=True)
            else:
                raise refused("writes that other nodes hold have not replicated here yet: try again, or add --force")
        return move

    async def waive_copy(self, move: Move) -> None:
        """Finish a move that release 0.3 left waiting for its copy: behind a fence, in the current generation."""
        # The former home can still look reachable, and a request to it would wait for the link's timeout.
        await self._change(Wish(), suspect=move.former)
        before = self._instance(database_of(move.prefix), ALL_REGIONS)
        if before.sealed_ms < move.seal_ms:
            if move.former not in ("", move.region, *(fence.region for fence in move.fences)):
                fences = (*move.fences, Fence(move.former, move.epoch + 1, move.cut))
                await self._homes.announce(msgspec.structs.replace(move, epoch=move.epoch + 1, fences=fences))
            await self._replace(before, before._replace(sealed_ms=move.seal_ms, moving=False, opened=0))
            await self._clear_copy(before)

    async def _clear_copy(self, interrupted: Instance) -> None:
        """Delete the partial copy that release 0.3 has left."""
        if interrupted.moving and interrupted.latest != interrupted.generation:
            await self._clear_unused(interrupted._replace(generation=interrupted.latest))

    async def _clear_unused(self, instance: Instance) -> None:
        try:
            await self._clear(Clear(instance.id))
        except EverwriteError as error:
            logger.warning("unused keys of %s stay stored: %s [event=keys_kept]", instance, error)

    async def count_keys(self, instance: Instance) -> int:
        """The number of an instance's keys in this region."""
        shares = await self._jobs.run_everywhere(Measure([(*self._stored_prefixes(instance),)], 1 << 62))
        return sum(each.sizes[0][0] for each in shares)

    def _stored_prefixes(self, instance: Instance) -> list[bytes]:
        """Its own prefix, then those that its region keeps."""
        return key_map_of(self._configuration.document.settings, self._region).stored_prefixes(instance.id)

    async def list_late(self, late_set: LateSet, start: bytes) -> tuple[list[LateKey], bytes | None]:
        """A page of a late set from the stored key `start` on, and the start of the next page."""
        database, records = _subject_of(late_set)
        done = await self._jobs.run_everywhere(ListLate(database, late_set.positions, start, records=records))
        end = min((each.start for each in done if each.start is not None), default=None)
        late = (key for each in done for key in each.late if end is None or key.key < end)
        return sorted(late, key=lambda each: each.key), end

    async def discard_if_empty(self, late_set: LateSet, positions: dict[int, int]) -> None:
        """Delete a late set that has no late values. `positions` cover all its records."""
        start: bytes | None = b""
        if (await self._databases.survey_logs([self._region], positions)).behind:
            return
        while start is not None:
            late, start = await self.list_late(late_set, start)
            if late:
                return
        await self._delete(late_set, positions, force=False)

    async def discard(self, order: Discard) -> int:
        """Delete the late sets of an instance, and return the number of their keys."""
        late_sets = self._late_sets.of(self._instance(order.number, order.region))
        findings = await self._databases.survey(*(s.id for s in late_sets if s.region == ALL_REGIONS and not s.epoch))
        if findings.selected and not order.force:
            raise ConfigError(
                f"{findings.selected[0][1]} still reads the sealed keys, because its region lacks the copy: wait, or "
                "add --force"
            )
        for late_set in late_sets:
            if not order.force and late_set.writer not in self.expelled() and self._unheard(late_set.writer, findings):
                raise ConfigError(
                    f"{late_set.writer} is not fully reachable, so more of its writes may arrive: wait, or add --force"
                )
            if late_set.epoch and not order.force:
                await self._homes.await_repair(late_set.prefix, late_set.writer, every_node=True)
        return sum([await self._delete(late_set, findings.applied, force=order.force) for late_set in late_sets])

    def _instance(self, number: int, region: str) -> Instance:
        return instance_in(self._configuration.document.settings, number, region)

    def _unheard(self, writer: str, findings: Findings) -> bool:
        """Whether a node that executes a region's writes has not answered."""
        regions = {writer, self._drained().get(writer, writer)}
        silent = {name.partition("/")[0] for name in findings.silent}
        return not regions.isdisjoint({*silent, *self.expelled()})

    async def _check(self, before: Instance, order: Transfer) -> None:
        """Refuse an order for what regions and clients are doing now."""
        takes_over = order.to != order.region
        if order.force:
            return
        findings = await self._databases.survey(before.id)
        if users := [node for _, node in findings.selected if node.startswith(f"{before.holder}/")]:
            raise ConfigError(
                f"clients of {users[0]} still use {before} as database {before.alias}: stop them, or add --force"
            )
        unreachable = before.writer in findings.silent or before.writer in self.expelled()
        if takes_over and not before.holder and not unreachable:
            raise ConfigError(f"{before.region} is reachable and serves its own database: add --force to take it over")
        _check_holder(before, order, findings)

    async def _delete(self, late_set: LateSet, positions: dict[int, int], *, force: bool) -> int:
        database, records = _subject_of(late_set)
        keys = await self._clear(Clear(database, positions, force, records=records))
        self._late_sets.remove(late_set)
        return keys

    async def _clear(self, job: Clear) -> int:
        return sum(each.keys for each in await self._jobs.run_everywhere(job))

    async def _replace(self, before: Instance, after: Instance) -> None:
        """Compare and set an instance in the configuration."""
        for _ in range(CHANGE_ATTEMPTS):
            document = self._configuration.document
            if instance_in(document.settings, before.number, before.region) != before:
                break
            with suppress(VersionError):
                return await self._change(Wish(after.changes(), expected=document.version))
        raise refused(f"{before} was moved concurrently: see `everwrite ownership`")

    async def _change(self, wish: Wish, suspect: str = "") -> None:
        """Change the configuration. This region takes the leadership from an unreachable or `suspect` leader."""
        leader = self._configuration.document.leader
        try:
            if leader not in ("", self._region) and (leader == suspect or not self.regions().get(leader)):
                await self._configuration.change(Wish(leader=self._region))
            await self._configuration.change(wish)
        except Unavailable as error:
            if not RefusalText.NO_MAJORITY.occurs_in(cause := without_counts(error)):
                raise
            remedy = f"run `everwrite config lead {self._region} --force` and try again"
            raise refused(f"{cause}. If they are down, {remedy}") from None


def _check_holder(before: Instance, order: Transfer, findings: Findings) -> None:
    """Refuse a hand-back from an unreachable holder."""
    if order.to == order.region and before.holder in findings.silent:
        raise ConfigError(
            f"{before.holder}, which serves {before}, is unreachable: wait for it, or add --force to continue "
            "from the standby copy"
        )


def _subject_of(late_set: LateSet) -> tuple[int, bytes]:
    """The `database` and `records` of a job on a late set."""
    return (_NO_DATABASE, late_set.keys) if late_set.epoch else (late_set.id, b"")
