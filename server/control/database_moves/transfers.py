"""Moves an instance to this region: a takeover, a hand-back, or the seal of a database's former home.

Invariant: a region that takes over never writes the generation of the former writer. A move copies the keys to a new
one, so whatever the former writer still sends lands in the old one, which no client selects. The protocol is in
docs/internals/protocols/instances.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES, GENERATIONS, database_of, instance_id
from everwrite.errors import ConfigError, EverwriteError, Unavailable, VersionError
from everwrite.server.common.settings.instance_settings import Instance, database_ids, instance_in, instances_in
from everwrite.server.control.config_sync.config_agent import Wish, refused
from everwrite.server.control.database_moves.messages import Clear, Copy, Discard, ListLate, Transfer
from everwrite.server.control.database_moves.seals import Seal

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.seals import Seals
    from everwrite.server.requests.homes.home_table import Move
    from everwrite.server.requests.homes.regional_databases import Findings, RegionalDatabases

__all__ = ["Transfers"]

logger = logging.getLogger("everwrite.standby")

CHANGE_ATTEMPTS: Final = 10
# A failover must not fail for want of a free generation, so it discards the oldest one beyond this.
HOME_SEALS_MAX: Final = GENERATIONS - 8
RETRY_SECONDS: Final = 0.25


class Transfers:
    """Carries out orders whose instance and regions exist.

    `regions()` gives the other regions with their reachable nodes, without the `expelled()` ones. `drained()` gives the
    stand-in of each drained region, and `origins()` the region and node of each origin. Methods raise `ConfigError` for
    a refused order, or another `EverwriteError`.
    """

    def __init__(
        self,
        configuration: ConfigAgent,
        databases: RegionalDatabases,
        jobs: KeyJobs,
        seals: Seals,
        *,
        region: str,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        expelled: Callable[[], Collection[str]],
        drained: Callable[[], Mapping[str, str]],
        origins: Callable[[], Mapping[int, tuple[str, str]]],
        now_ms: Callable[[], int],
    ) -> None:
        self._configuration, self._databases, self._jobs, self._seals = configuration, databases, jobs, seals
        self._region, self._regions, self._expelled = region, regions, expelled
        self._drained, self._origins, self._now_ms = drained, origins, now_ms

    async def transfer(self, order: Transfer) -> int:
        """Move an instance as ordered, and return the number of keys that were copied."""
        # The decisions below need the current configuration.
        await self.prepare()
        before = self._instance(order.number, order.region)
        holder = "" if order.to == order.region else order.to
        if (before.holder, before.alias) == (holder, order.alias):
            if before.moving:
                await self._abort(before)
            return 0
        await self._check(before, order)
        moving = before._replace(latest=self._free_generation(before), moving=True)
        await self._replace(before, moving)
        after = moving._replace(generation=moving.latest, holder=holder, alias=order.alias, moving=False)
        try:
            fenced = await self._databases.survey()
            if before.moving:
                await self._jobs.run_everywhere(Clear(instance_id(order.number, order.region, before.latest)))
            seal, copied = await self._copy(before, after, before.writer, fenced.applied, force=order.force)
            await self._replace(moving, after)
        except EverwriteError:
            with suppress(EverwriteError):
                await self._abort(moving)
            raise
        await self._databases.survey()
        logger.warning("%s is served by %s now: %d keys [event=instance_moved]", after, after.writer, copied)
        if not self._unheard(before.writer, fenced) and all(
            seal.positions.get(origin, 0) >= timestamp for origin, timestamp in fenced.applied.items()
        ):
            # Nothing lies beyond this seal. After a failure it stays listed, for the operator to discard.
            with suppress(EverwriteError):
                await self._delete(seal, fenced.applied, force=False)
        return copied

    async def prepare(self) -> None:
        """Make sure that the configuration is current."""
        await self._change(Wish())

    async def check_seal(self) -> None:
        """Raise `Unavailable` if a seal could not change the configuration, and so would block its database."""
        await self.prepare()
        if not self._configuration.statistics()["configuration_changeable"]:
            raise self._no_majority(refused("a majority of the regions has to agree to a seal; nothing was done"))

    async def seal_home(self, move: Move, is_home: Callable[[], bool]) -> None:
        """Give the database of a move its new generation, as long as `is_home()`. The move itself fences the writes."""
        # The former home can still look reachable, and a request to it would wait for the link's timeout.
        await self._change(Wish(), suspect=move.former)
        before = self._instance(database_of(move.prefix), ALL_REGIONS)
        if before.sealed_ms >= move.seal_ms:
            return
        if len(seals := self._seals.of(before)) >= HOME_SEALS_MAX:
            await self._delete(min(seals, key=lambda seal: seal.at_ms), {}, force=True)
            before = self._instance(before.number, ALL_REGIONS)
        latest = self._free_generation(before)
        moving = before._replace(latest=latest, moving=True, opened=instance_id(before.number, ALL_REGIONS, latest))
        await self._replace(before, moving)
        after = moving._replace(
            generation=latest, previous=before.generation, sealed_ms=move.seal_ms, moving=False, opened=0
        )
        try:
            positions = dict(merge(move.cut or {}, before.copy_positions))
            _, copied = await self._copy(before, after, move.former, positions, force=False)
            await self._replace(moving, after.with_copy(await self._replicate_copy(move, is_home)))
        except EverwriteError:
            with suppress(EverwriteError):
                await self._abort(moving)
            raise
        logger.warning(
            "%s is written by %s now, and late writes of %s are kept apart: %d keys copied [event=home_sealed]",
            after, self._region, move.former, copied,
        )  # fmt: skip
        if before.moving:
            await self._clear(before.number, ALL_REGIONS, Clear(instance_id(before.number, ALL_REGIONS, before.latest)))

    async def _replicate_copy(self, move: Move, is_home: Callable[[], bool]) -> dict[int, int]:
        """Wait until a majority of the regions has the copy, which the next home may need. Returns its positions."""
        applied, origins = (await self._databases.survey_logs([self._region], {})).applied, self._origins()
        positions = {origin: at for origin, at in applied.items() if origins.get(origin, ("",))[0] == self._region}
        # The former home may be slow to answer, and is rarely needed.
        asked = self._reachable() - {move.former} | {self._region}
        while is_home():
            findings = await self._databases.survey_logs(asked, positions)
            voters = {*move.voters} or asked
            if 2 * len(voters.intersection(findings.holding)) > len(voters) and is_home():
                return positions
            await trio.sleep(RETRY_SECONDS)
            asked = self._reachable()
        raise refused("the home has moved again, or has lost its lease")

    def _reachable(self) -> set[str]:
        return {self._region, *(region for region, nodes in self._regions().items() if nodes)}

    async def discard_if_empty(self, seal: Seal) -> bool:
        """Delete a sealed generation that has no late writes. False: it is too early to tell."""
        if seal.writer not in self._reachable():
            return False
        found = await self._databases.survey(seal.id)
        if found.selected or self._unheard(seal.writer, found):
            return False
        if (await self._databases.survey_logs([self._region], found.applied)).behind:
            return False
        start: bytes | None = b""
        while start is not None:
            done = await self._jobs.run_everywhere(ListLate(seal.id, seal.positions, start))
            if any(each.late for each in done):
                return True
            start = min((each.start for each in done if each.start is not None), default=None)
        await self._delete(seal, found.applied, force=False)
        return True

    async def discard(self, order: Discard) -> int:
        """Delete the sealed generations of an instance, and return the number of their keys."""
        seals = self._seals.of(self._instance(order.number, order.region))
        findings = await self._databases.survey(*(seal.id for seal in seals if seal.region == ALL_REGIONS))
        if findings.selected and not order.force:
            raise ConfigError(
                f"{findings.selected[0][1]} still reads the sealed keys, because its region lacks the copy: wait, or "
                "add --force"
            )
        for seal in seals:
            if not order.force and seal.writer not in self._expelled() and self._unheard(seal.writer, findings):
                raise ConfigError(
                    f"{seal.writer} is not fully reachable, so more of its writes may arrive: wait, or add --force"
                )
        return sum([await self._delete(seal, findings.applied, force=order.force) for seal in seals])

    def _instance(self, number: int, region: str) -> Instance:
        return instance_in(self._configuration.document.settings, number, region)

    def _unheard(self, writer: str, findings: Findings) -> bool:
        """Whether a node that executes a region's writes has not answered."""
        regions = {writer, self._drained().get(writer, writer)}
        silent = {name.partition("/")[0] for name in findings.silent}
        return not regions.isdisjoint({*silent, *self._expelled()})

    async def _check(self, before: Instance, order: Transfer) -> None:
        settings, takes_over = self._configuration.document.settings, order.to != order.region
        if self._region in self._drained():
            raise ConfigError(f"{self._region} is drained: run `everwrite region restore {self._region}` first")
        if takes_over and (not 0 < order.alias < DATABASES or order.alias == order.number):
            raise ConfigError(f"--as must be a database from 1 to {DATABASES - 1} other than {order.number}")
        if f"databases.{order.alias}.home" in settings:
            raise ConfigError(f"database {order.alias} has a home region, so it is in use: choose another number")
        for other in instances_in(settings) if takes_over else ():
            if (other.holder, other.alias) == (order.to, order.alias):
                raise ConfigError(f"{order.to} serves {other} as database {order.alias}: choose another number")
        shadowed = database_ids(settings, self._region)[order.alias]
        findings = await self._databases.survey(before.id, *[shadowed] * takes_over)

        def nodes(found: list[tuple[int, str]], database: int, region: str) -> list[str]:
            return [node for each, node in found if each == database and node.startswith(f"{region}/")]

        if nodes(findings.stored, shadowed, order.to):
            raise ConfigError(f"database {order.alias} is not empty in {order.to}: choose another number")
        if order.force:
            return
        if before.holder and (users := nodes(findings.selected, before.id, before.holder)):
            raise ConfigError(
                f"clients of {users[0]} still use {before} as database {before.alias}: stop them, or add --force"
            )
        unreachable = before.writer in findings.silent or before.writer in self._expelled()
        if takes_over and not before.holder and not unreachable:
            raise ConfigError(f"{before.region} is reachable and serves its own database: add --force to take it over")
        if not takes_over and before.holder in findings.silent:
            raise ConfigError(
                f"{before.holder}, which serves {before}, is unreachable: wait for it, or add --force to continue "
                "from the standby copy"
            )
        if not takes_over and order.region in self._expelled() and nodes(findings.stored, before.id, self._region):
            raise ConfigError(f"{before.region} was expelled, so this deletes {before}: flush it, or add --force")

    def _free_generation(self, instance: Instance) -> int:
        taken = {instance.generation, instance.latest, *(seal.generation for seal in self._seals.of(instance))}
        if instance.is_global:
            # The key counts of a database's generation 0 include those of the others.
            taken.add(0)
        for step in range(1, GENERATIONS):
            if (generation := (instance.latest + step) % GENERATIONS) not in taken:
                return generation
        raise ConfigError(f"{instance} has too many sealed generations: run `everwrite database discard`")

    async def _copy(
        self, before: Instance, after: Instance, former: str, positions: dict[int, int], *, force: bool
    ) -> tuple[Seal, int]:
        # Generation numbers wrap around, and a discarded one may have received late writes.
        await self._jobs.run_everywhere(Clear(after.id))
        copied, witnesses = 0, tuple(sorted(self._reachable() - {former}))
        if after.writer not in self._expelled():
            done = await self._jobs.run_everywhere(Copy(before.id, after.id, positions, force, witnesses=witnesses))
            positions = {origin: min(each.positions.get(origin, 0) for each in done) for origin in done[0].positions}
            copied = sum(each.keys for each in done)
        seal = Seal(before.number, before.region, before.generation, former, self._now_ms(), positions)
        self._seals.add(seal)
        return seal, copied

    async def _abort(self, moving: Instance) -> None:
        await self._replace(moving, moving._replace(moving=False))
        await self._databases.survey()
        await self._jobs.run_everywhere(Clear(instance_id(moving.number, moving.region, moving.latest)))

    async def _delete(self, seal: Seal, positions: dict[int, int], *, force: bool) -> int:
        keys = await self._clear(seal.number, seal.region, Clear(seal.id, positions, force))
        self._seals.remove(seal)
        return keys

    async def _clear(self, number: int, region: str, job: Clear) -> int:
        if region != ALL_REGIONS:
            return sum(each.keys for each in await self._jobs.run_everywhere(job))
        await self.prepare()
        closed = self._instance(number, region)._replace(opened=0)
        if job.database == closed.id or self._databases.is_sealing(number):
            raise refused(f"{closed} is being copied after a move of its home: try again")
        # Ends a seal that was abandoned, and makes one that has only just begun start again.
        opened = closed._replace(opened=job.database, moving=False)
        await self._replace(self._instance(number, region), opened)
        try:
            return sum(each.keys for each in await self._jobs.run_everywhere(job))
        finally:
            with suppress(EverwriteError):
                await self._replace(opened, opened._replace(opened=0))

    async def _replace(self, before: Instance, after: Instance) -> None:
        """Compare and set an instance in the configuration."""
        for _ in range(CHANGE_ATTEMPTS):
            document = self._configuration.document
            if instance_in(document.settings, before.number, before.region) != before:
                break
            with suppress(VersionError):
                return await self._change(Wish(after.changes(), expected=document.version))
        raise refused(f"{before} was moved concurrently: see `everwrite database list`")

    async def _change(self, wish: Wish, suspect: str = "") -> None:
        """Change the configuration. This region takes the leadership from an unreachable or `suspect` leader."""
        leader = self._configuration.document.leader
        if leader not in ("", self._region) and (leader == suspect or not self._regions().get(leader)):
            try:
                await self._configuration.change(Wish(leader=self._region))
            except Unavailable as error:
                raise self._no_majority(error) from None
        try:
            await self._configuration.change(wish)
        except Unavailable as error:
            raise self._no_majority(error) from None

    def _no_majority(self, error: Unavailable) -> Unavailable:
        if "a majority of the regions" not in str(error):
            return error
        cause = str(error).partition(" (required")[0]
        return refused(f"{cause}. If they are down, run `everwrite config lead {self._region} --force` and try again")
