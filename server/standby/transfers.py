"""Moves an instance to this region, for a takeover or a hand-back (docs/internals/protocols/instances.md).

Invariant: only one region ever executes the writes of a generation. A move copies the keys to a new generation, so
whatever the former writer still sends lands in the old one, which no client selects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from everwrite.crdt.database_keys import DATABASES, GENERATIONS, instance_id
from everwrite.errors import ConfigError, EverwriteError, Unavailable, VersionError
from everwrite.server.cluster_config.config_agent import Wish, refused
from everwrite.server.conf.instance_settings import Instance, database_ids, instance_in, instances_in
from everwrite.server.standby.messages import Clear, Copy, Discard, Transfer
from everwrite.server.standby.seals import Seal

if TYPE_CHECKING:
    from everwrite.server.cluster_config.config_agent import ConfigAgent
    from everwrite.server.homes.regional_databases import Findings, RegionalDatabases
    from everwrite.server.standby.key_jobs import KeyJobs
    from everwrite.server.standby.seals import Seals

__all__ = ["Transfers"]

logger = logging.getLogger("everwrite.standby")

CHANGE_ATTEMPTS: Final = 10


class Transfers:
    """Carries out orders whose database is regional, and whose regions exist.

    `regions()` gives the other regions with their reachable nodes, without the `expelled()` ones. `drained()` gives the
    stand-in of each drained region. Methods raise `ConfigError` for a refused order, or another `EverwriteError`.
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
        now_ms: Callable[[], int],
    ) -> None:
        self._configuration, self._databases, self._jobs, self._seals = configuration, databases, jobs, seals
        self._region, self._regions, self._expelled = region, regions, expelled
        self._drained, self._now_ms = drained, now_ms

    async def transfer(self, order: Transfer) -> int:
        """Move an instance as ordered, and return the number of keys that were copied."""
        # The decisions below need the current configuration.
        await self._change(Wish())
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
            seal, copied = await self._copy(before, after, fenced, force=order.force)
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

    async def discard(self, order: Discard) -> int:
        """Delete the sealed generations of an instance, and return the number of their keys."""
        seals = self._seals.of(self._instance(order.number, order.region))
        findings = await self._databases.survey()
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
        for step in range(1, GENERATIONS):
            if (generation := (instance.latest + step) % GENERATIONS) not in taken:
                return generation
        raise ConfigError(f"{instance} has too many sealed generations: run `everwrite database discard`")

    async def _copy(self, before: Instance, after: Instance, fenced: Findings, *, force: bool) -> tuple[Seal, int]:
        # Generation numbers wrap around, and a discarded one may have received late writes.
        await self._jobs.run_everywhere(Clear(after.id))
        positions, copied = fenced.applied, 0
        if after.writer not in self._expelled():
            done = await self._jobs.run_everywhere(Copy(before.id, after.id, positions, force))
            positions = {origin: min(each.positions.get(origin, 0) for each in done) for origin in done[0].positions}
            copied = sum(each.keys for each in done)
        seal = Seal(before.number, before.region, before.generation, before.writer, self._now_ms(), positions)
        self._seals.add(seal)
        return seal, copied

    async def _abort(self, moving: Instance) -> None:
        await self._replace(moving, moving._replace(moving=False))
        await self._databases.survey()
        await self._jobs.run_everywhere(Clear(instance_id(moving.number, moving.region, moving.latest)))

    async def _delete(self, seal: Seal, positions: dict[int, int], *, force: bool) -> int:
        done = await self._jobs.run_everywhere(Clear(seal.id, positions, force))
        self._seals.remove(seal)
        return sum(each.keys for each in done)

    async def _replace(self, before: Instance, after: Instance) -> None:
        """Compare and set an instance in the configuration."""
        for _ in range(CHANGE_ATTEMPTS):
            document = self._configuration.document
            if instance_in(document.settings, before.number, before.region) != before:
                break
            with suppress(VersionError):
                return await self._change(Wish(after.changes(), expected=document.version))
        raise refused(f"{before} was moved concurrently: see `everwrite database list`")

    async def _change(self, wish: Wish) -> None:
        """Change the configuration, whose leader may be the lost region."""
        leader = self._configuration.document.leader
        if leader not in ("", self._region) and not self._regions().get(leader):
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
