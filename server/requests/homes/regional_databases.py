"""Regional databases on one node: which instance each database number selects, and changes of a database's scope.

Each region writes only its own instance, so the instances replicate like any other keys and never conflict. A change
of scope moves no keys. It is therefore allowed only after every node has stopped writing the database, and has
confirmed that it is empty.

The ownership table does the fencing, by the `Layout` that it gets here.

Data of release 0.3 can have several generations of a database, because its failovers made copies.
A node that shows the replaced one selects the copy once it is whole here, and wherever reads are forwarded to.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.bindings import access
from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASES,
    client_key,
    database_number,
    database_of,
    database_prefix,
    instances_prefix,
)
from everwrite.crdt.tokens import lack_of
from everwrite.errors import ConfigError, StorageError, Unavailable, WriteTimeout
from everwrite.server.common.placement.residency import Rule
from everwrite.server.common.settings.global_settings import Settings, changed, failover_in, regional_in
from everwrite.server.common.settings.instance_settings import Instance, instance_in, instances_in
from everwrite.server.common.settings.scope_settings import PrefixChange, instance_rows, key_map_of, prefix_changes
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.identity.expulsions import expelled_stores
from everwrite.server.replication.protocol.stable_positions import lack_of_writes, stable_positions
from everwrite.server.replication.protocol.wire.request_kinds import DATABASE_SCOPE
from everwrite.server.requests.homes.census import Census, count_ranges
from everwrite.server.requests.homes.home_table import Layout
from everwrite.server.requests.rpc.rpc import InTurn, Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.homes.generations import Generations
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["Findings", "RegionalDatabases", "scope_paths"]

SURVEY_SECONDS: Final = 3.0
# Of the time for a survey, the part that a node gives itself and its neighbours.
RELAYED_PART: Final = 0.8
# Longer than a survey and a change of the configuration together.
FENCE_SECONDS: Final = 15.0
# Longer than a write waits by default.
KEPT_FENCE_SECONDS: Final = 3.0
RETRY_SECONDS: Final = 0.05


class _Survey(msgspec.Struct, array_like=True, frozen=True):
    """To a node of each region, which passes it on. A node answers once it has applied the configuration `version`.

    The `changed` databases are to get their scope in `regional`; with `refused`, they keep the old one after all.
    `watched`: the database ids whose use the nodes report. `positions`: what data nodes wait to have applied.
    `prefixes` are to change their scope too. With an `owner`, `Findings.applied` is a cut that this region can reach.
    Data nodes count the ranges of the databases `counted`, split at `bounds`.
    """

    changed: list[int] = []
    regional: list[int] = []
    refused: bool = False
    version: int = 0
    watched: list[int] = []
    passed_on: bool = False
    positions: dict[int, int] = {}
    prefixes: list[PrefixChange] = []
    owner: str = ""
    counted: list[int] = []
    bounds: list[bytes] = []

    @property
    def paths(self) -> str:
        """The settings that are to change; empty if there are none."""
        changing = [*(f"databases.{number}" for number in self.changed), *(each.bucket for each in self.prefixes)]
        return ", ".join(f"{each}.scope" for each in changing)


class Findings(msgspec.Struct, array_like=True, frozen=True):
    """The answers to a survey. Nodes are named REGION/NODE.

    `silent`: the nodes and regions that did not answer. `applied`: how far the others had applied each log.
    `selected` and `stored`: the nodes at which a watched database id has clients, and keys. `behind`: those that
    lack the survey's positions. `holding`: the regions in which every partition has a replica with these positions.
    """

    objections: list[str] = []
    silent: list[str] = []
    applied: dict[int, int] = {}
    selected: list[tuple[int, str]] = []
    stored: list[tuple[int, str]] = []
    behind: list[str] = []
    holding: list[str] = []
    censuses: list[Census] = []


_FINDINGS: Final = msgspec.msgpack.Decoder(Findings)


class RegionalDatabases:
    """Applies the settings `databases.N.scope` and `instances` to a node, and checks changes of scope.

    `regions()` gives the other regions with their reachable nodes.
    `neighbours()` gives the other nodes of this region, and `version()` that of the configuration. `stores`: this is a
    data node. `covers(nodes)`: whether every partition has a reachable replica other than these nodes.
    `has_late_writes(number)`: whether a global database has late writes that nobody has discarded. `partitions()`
    gives the partitions that this node has filled, and the number of all.
    """

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        remote: Remote,
        homes: Homes,
        generations: Generations,
        arrivals: Arrivals,
        *,
        place: tuple[str, str],
        regions: Callable[[], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
        version: Callable[[], int],
        stores: bool,
        covers: Callable[[Collection[str]], bool],
        has_late_writes: Callable[[int], bool],
        partitions: Callable[[], tuple[frozenset[int], int]],
    ) -> None:
        self._store, self._frontend, self._remote, self._homes = store, frontend, remote, homes
        self._region, self._node = place
        self._regions, self._neighbours, self._version = regions, neighbours, version
        self._arrivals, self._stores, self._covers = arrivals, stores, covers
        self._generations, self._has_late_writes, self._partitions = generations, has_late_writes, partitions
        # While this node surveys a change of scope, the regions that have yet to answer.
        self.awaited_regions: set[str] = set()
        self._settings: Settings = {}
        # The global databases whose copies are on their way.
        self._awaited: list[Instance] = []
        # By number, the `copied` that this region is known to have. None until the first settings.
        self._arrived: dict[int, str] | None = None
        # When this node started, if it is new. It has never shown a generation that was replaced earlier.
        self._new_since_ms = 0 if version() else int(time.time() * 1000)
        self._instances: dict[Instance, list[bytes]] = {}
        # By key prefix, until when a change of scope keeps this node from writing it.
        self._fences: dict[bytes, float] = {}
        self._changed = trio.Event()
        remote.servers[DATABASE_SCOPE] = self._serve

    async def run(self) -> None:
        """Lift the fences of scope changes in time, and select copies that have arrived, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._select_copies)
            await self._lift_fences()

    async def _select_copies(self) -> None:
        while True:
            async with trio.open_nursery() as nursery:
                for each in self._awaited:
                    nursery.start_soon(self._select_copy, each)
                await self._changed.wait()
                nursery.cancel_scope.cancel()

    async def _select_copy(self, instance: Instance) -> None:
        if self._stores:
            await self._arrivals.reach_writes(instance.copy_positions)
        while True:
            found = await self.survey_logs([self._region], instance.copy_positions)
            # The home's leaders wrote the copy, and a slow follower must not keep the database read-only.
            is_home = self._homes.table.newest(database_prefix(instance.number)).region == self._region
            if is_home or not (found.behind or self._region in found.silent):
                break
            await trio.sleep(RETRY_SECONDS)
        self._arrived = (self._arrived or {}) | {instance.number: instance.copied}
        self.follow(self._settings)

    async def _lift_fences(self) -> None:
        while True:
            with trio.move_on_at(min(self._fences.values(), default=math.inf)):
                await self._changed.wait()
            self._lift([prefix for prefix, until in self._fences.items() if until <= trio.current_time()])

    def follow(self, settings: Settings) -> None:
        """Apply the settings. Open connections follow them."""
        before, self._settings = self._settings, settings
        is_running, usable = self._arrived is not None, self._follow_generations(settings)
        self._generations.follow(settings)
        if (key_map := key_map_of(usable, self._region)) != self._frontend.key_map:
            self._frontend.key_map = key_map
        rows = instance_rows(usable, self._region)
        # Writes that have waited for a copy must not land in the generation that it has replaced.
        replaced = {each.id for each in self._instances if instance_in(usable, *each[:2]).id != each.id}
        self._fences |= {database_prefix(each): trio.current_time() + FENCE_SECONDS for each in replaced}
        if is_running:
            # The node cannot have missed a takeover of an instance that is new since its start.
            known = {each.id for each in self._instances}
            self._homes.table.forced |= {each.move_prefix for each in rows if not (each.is_global or each.id in known)}
        self._instances = rows
        # The fence of the former keys stays for its time, so that writes that are waiting at it fail.
        undone = _survey_of(settings, before)
        prefixes = (*self._abandoned_prefixes(undone), *self._kept_elsewhere(undone))
        enclosing = {prefix[:length] for length in {*map(len, self._fences)} for prefix in prefixes}
        for fence in [each for each in self._fences if each in enclosing or each.startswith(prefixes)]:
            del self._fences[fence]
        # A keeper's keys are not abandoned: this region may come to write them.
        for prefix in self._fences.keys() & self._kept_elsewhere(_survey_of(before, settings)):
            self._fences[prefix] = trio.current_time() + KEPT_FENCE_SECONDS
        for prefix in (prefix for each, stored in self._instances.items() if each.moving for prefix in stored[1:]):
            self._fences.pop(prefix, None)
        self._assign_homes()

    def _follow_generations(self, settings: Settings) -> Settings:
        """The settings with those generations of global databases that are usable here."""
        regional, self._awaited = regional_in(settings), []
        if self._arrived is None:
            # A restart must not return to a generation that may have been discarded long ago.
            self._arrived = {
                each.number: each.copied for each in instances_in(settings) if each.is_global and not self._lacks(each)
            }
        for each in instances_in(settings):
            if not each.is_global or each.number in regional:
                continue
            if each.sealed_ms < self._new_since_ms:
                self._arrived[each.number] = each.copied
            elif each.copied != self._arrived.get(each.number, ""):
                self._awaited.append(each)
                settings = changed(settings, each._replace(generation=each.previous).changes())
        return settings

    def _lacks(self, instance: Instance) -> bool:
        """Whether this store has keys of the replaced generation, and its region may still lack a part of the copy."""
        return (
            self._stores
            and self._has_keys(database_prefix(instance._replace(generation=instance.previous).id))
            and lack_of(merge(self._store.applied, stable_positions(self._store)), instance.copy_positions) is not None
        )

    def info(self) -> dict[str, str]:
        """The fields of INFO: the regional databases, and this node's keys of all their instances and generations."""
        regional, sizes = regional_in(self._settings), access.database_key_counts(self._store)
        return {
            "regional_databases": ",".join(map(str, regional)),
            "regional_stored_keys": ",".join(f"db{number}={sizes[number]}" for number in regional),
        }

    def _assign_homes(self) -> None:
        copied = [database_prefix(each._replace(generation=each.previous).id) for each in self._awaited]
        manual = [database_prefix(n) for n in range(DATABASES) if failover_in(self._settings, n) is False]
        self._homes.table.lay_out(Layout(self._instances, [*self._fences, *copied], manual))
        self._homes.refresh()
        self._changed.set()
        self._changed = trio.Event()

    def _lift(self, prefixes: Collection[bytes]) -> None:
        if [prefix for prefix in prefixes if self._fences.pop(prefix, None) is not None]:
            self._assign_homes()

    # -- changes of scope -------------------------------------------------------------------------

    async def check(self, before: Settings, after: Settings) -> None:
        """Fence what a change of scope abandons. Raises `ConfigError` if a node has such keys, or `Unavailable`."""
        survey = _survey_of(before, after)
        if not (path := survey.paths):
            return
        findings = await self._survey_change(survey)
        if findings.objections or findings.silent:
            await self.release(before, after)
        if findings.objections:
            raise ConfigError(f"{path} was not changed: {findings.objections[0]}")
        if findings.silent:
            raise Unavailable.counted(
                f"{path} was not changed: every node must confirm a change of scope, but "
                f"{findings.silent[0]} is unreachable from {self._region}/{self._node}"
            )

    async def confirm(self, before: Settings, after: Settings) -> None:
        """Wait a bounded time until all nodes have applied a change of scope, so that clients can start at once.

        Raises `WriteTimeout` if a node may go on writing the keys that another region keeps.
        """
        survey = _survey_of(before, after)
        applied = _Survey(version=self._version())
        if not (survey.paths and (await self._survey_change(applied)).silent):
            return
        keepers = {each.keeper for each in survey.prefixes if each.regional and each.keeper}
        for name in (await self.survey()).silent if keepers else ():
            if keepers != {name.partition("/")[0]}:
                raise WriteTimeout.counted(
                    f"{survey.paths} was changed, but {name} has not confirmed it: stop its clients, which use the "
                    "keeper's keys until it is reachable"
                )

    async def release(self, before: Settings, after: Settings) -> None:
        """Lift the fences of a change of scope that is not made."""
        await self._ask_all(replace(_survey_of(before, after), refused=True))

    async def _survey_change(self, survey: _Survey) -> Findings:
        self.awaited_regions = awaited = {self._region, *self._regions()}
        try:
            return await self._ask_all(survey, answered=awaited.discard)
        finally:
            awaited.clear()

    def _objections(self, survey: _Survey) -> Iterator[str]:
        """What the planner cannot know: keys that were written since it has counted, and late writes."""
        for prefix in filter(self._has_keys, self._abandoned_prefixes(survey)):
            # The key is not named: a user may change settings without the right to read it.
            name = Rule(database_number(database_of(prefix)), client_key(prefix)).name
            yield (
                f"{name} is not empty at {self._region}/{self._node}: stop its clients, discard what `everwrite "
                "ownership` shows as set aside, and try again"
            )
        for number in survey.changed:
            if number in survey.regional and self._has_late_writes(number):
                yield f"database {number} has sealed keys: run `everwrite database discard {number}` first"

    def _abandoned_by(self, change: PrefixChange) -> Iterator[bytes]:
        return change.abandoned(self._settings, {self._region, *self._regions(), *self._expelled()})

    def _expelled(self) -> set[str]:
        return {each.region for each in expelled_stores(self._store).values()} - {self._region, *self._regions()}

    def _abandoned_prefixes(self, survey: _Survey) -> list[bytes]:
        """The stored prefixes that the change puts out of reach: first one for each database, then those of buckets."""
        return [
            database_prefix(instance_in(self._settings, each, ALL_REGIONS).id)
            if each in survey.regional
            else instances_prefix(each)
            for each in survey.changed
        ] + [prefix for change in survey.prefixes for prefix in self._abandoned_by(change)]

    def _kept_elsewhere(self, survey: _Survey) -> list[bytes]:
        """The stored prefixes that the change leaves to another region."""
        kept = [each for each in survey.prefixes if each.regional and each.keeper not in ("", self._region)]
        return [prefix for each in kept for prefix in self._abandoned_by(each._replace(keeper=""))]

    def _has_keys(self, prefix: bytes) -> bool:
        return any(key.startswith(prefix) for key, _ in access.keys(self._store, prefix, 1))

    # -- surveys ----------------------------------------------------------------------------------

    async def survey(self, *watched: int) -> Findings:
        """Ask the nodes of all regions how they use these ids, once they have this configuration."""
        return await self._ask_all(_Survey(version=self._version(), watched=[*watched]))

    async def survey_cut(self, regions: Collection[str]) -> Findings:
        """Ask the nodes of some regions for the cut of a move to this one, once they have this configuration."""
        return await self._ask_all(_Survey(version=self._version(), owner=self._region), regions)

    async def survey_logs(self, regions: Collection[str], positions: Mapping[int, int]) -> Findings:
        """Ask the nodes of some regions how far they have applied the logs. They wait briefly for `positions`."""
        return await self._ask_all(_Survey(positions=dict(positions)), regions)

    async def census(self, regions: Collection[str], numbers: Collection[int], bounds: list[bytes]) -> list[Census]:
        """Have the data nodes of some regions count the ranges of these databases."""
        return (await self._ask_all(_Survey(counted=sorted(numbers), bounds=bounds), regions)).censuses

    async def _ask_all(
        self, survey: _Survey, only: Collection[str] | None = None, answered: Callable[[str], object] = bool
    ) -> Findings:
        request = Request(
            self._remote.ask, DATABASE_SCOPE, msgspec.msgpack.encode(survey), _FINDINGS.decode, SURVEY_SECONDS
        )
        regions = {**self._regions(), self._region: [self._node]}

        async def ask(region: str) -> Findings:
            first = (await call_peers(request, InTurn(lambda: regions[region]))).first
            answered(region)
            return Findings(silent=[region]) if first is None else first

        return _combined(await map_concurrently(ask, sorted(each for each in regions if only is None or each in only)))

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        survey, seconds = msgspec.msgpack.decode(payload, type=_Survey), seconds * RELAYED_PART
        passed_on = msgspec.msgpack.encode(replace(survey, passed_on=True))
        deadline = trio.current_time() + seconds
        censuses = []
        if survey.counted and self._stores:
            with trio.move_on_after(seconds / 2), suppress(StorageError):
                sizes = await count_ranges(self._store, survey.counted, survey.bounds)
                censuses.append(Census(self._region, *self._partitions(), sizes))
            seconds = max(0.0, deadline - trio.current_time())
        request = Request(self._remote.ask, DATABASE_SCOPE, passed_on, _FINDINGS.decode, seconds)
        replies = await call_peers(request, everybody(() if survey.passed_on else self._neighbours()))
        with trio.move_on_at(deadline):
            while self._version() < survey.version:
                await self._changed.wait()
            if self._stores:
                await self._arrivals.reach_writes(survey.positions)
        silent = Findings(silent=[f"{self._region}/{node}" for node in sorted(replies.failures)])
        by_node = {self._node: self._findings(survey)} | replies.answers
        found = _combined([*by_node.values(), silent, Findings(censuses=censuses)])
        if survey.owner and not survey.passed_on:
            applied = {node: each.applied for node, each in by_node.items() if each.applied}
            found = replace(found, applied=self._homes.cut_for(survey.owner, applied))
        if not survey.passed_on and self._covers({name.partition("/")[2] for name in (*found.silent, *found.behind)}):
            found = replace(found, holding=[self._region])
        return msgspec.msgpack.encode(found)

    def _findings(self, survey: _Survey) -> Findings:
        name = f"{self._region}/{self._node}"
        if self._version() < survey.version:
            return Findings(silent=[name])
        paused = [*self._abandoned_prefixes(survey), *self._kept_elsewhere(survey)]
        if survey.refused:
            self._lift(paused)
            return Findings()
        if objections := list(self._objections(survey)):
            return Findings(objections)
        if survey.paths:
            # A key that was written from now on would be hidden by the change.
            self._fences |= dict.fromkeys(paused, trio.current_time() + FENCE_SECONDS)
            self._assign_homes()
        selected = {client.database for client in self._frontend.clients()} if survey.watched else set()
        selected |= {each._replace(generation=each.previous).id for each in self._awaited}
        return Findings(
            applied=dict(self._store.applied),
            selected=[(each, name) for each in survey.watched if each in selected],
            stored=[(each, name) for each in survey.watched if self._has_keys(database_prefix(each))],
            behind=[name] if self._stores and lack_of_writes(self._store, survey.positions) else [],
        )


def scope_paths(before: Settings, after: Settings) -> str:
    """The settings `scope` that differ; empty if none does."""
    return _survey_of(before, after).paths


def _survey_of(before: Settings, after: Settings) -> _Survey:
    regional = regional_in(after)
    return _Survey(sorted({*regional} ^ {*regional_in(before)}), regional, prefixes=prefix_changes(before, after))


def _combined(parts: Sequence[Findings]) -> Findings:
    return Findings(
        [each for part in parts for each in part.objections],
        [each for part in parts for each in part.silent],
        dict(merge({}, *(part.applied for part in parts))),
        [each for part in parts for each in part.selected],
        [each for part in parts for each in part.stored],
        [each for part in parts for each in part.behind],
        [each for part in parts for each in part.holding],
        [each for part in parts for each in part.censuses],
    )
