"""The ownership table as operators see it: one row for each database, bucket and regional instance."""

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES, client_key, database_prefix, recorded_key
from everwrite.server.common.settings.global_settings import Settings, regional_in, regional_prefixes
from everwrite.server.common.settings.instance_settings import Instance, instance_in
from everwrite.server.common.settings.memory_settings import limits_in
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.control.database_moves.messages import Measure
from everwrite.server.requests.homes.moves import database_with

if TYPE_CHECKING:
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.control.database_moves.key_jobs import KeyJobs
    from everwrite.server.control.database_moves.late_sets import LateSets
    from everwrite.server.control.database_moves.transfers import InstanceMoves
    from everwrite.server.requests.homes.home_table import HomeTable

__all__ = ["Overview"]


class _Row(NamedTuple):
    """A bucket, or without a `prefix` a database. The `instance` of a bucket is that of database 0."""

    instance: Instance
    prefix: bytes
    stored: tuple[bytes, ...]


class Overview:
    """Lists the rows of `table`, with the sizes that this region stores."""

    def __init__(
        self, table: HomeTable, transfers: InstanceMoves, jobs: KeyJobs, late_sets: LateSets, policies: Policies
    ) -> None:
        self._table, self._transfers, self._jobs, self._late_sets = table, transfers, jobs, late_sets
        self._policies = policies

    async def rows(self, settings: Settings, regions: Sequence[str], keys_max: int) -> list[dict[str, Any]]:
        """The rows as /v1/ownership shows them. Each count stops at about `keys_max`. Raises `Unavailable`."""
        policies = {b"": "lww"} | {each["prefix"].encode(): each["policy"] for each in self._policies.shown()}
        rows = list(self._rows(settings, regions, policies, await self.prefix_instances(settings, regions)))
        shares = await self._jobs.run_everywhere(Measure([row.stored for row in rows], keys_max))
        late, (shared, limits) = await self._late_keys(settings, regions, keys_max), limits_in(settings)
        moves = self._table.moves_of(row.stored[0] for row in rows)
        ruling = Buckets({prefix: at for at, prefix in enumerate(policies) if prefix})
        names, found = [*policies.values()], []
        for at, ((instance, prefix, stored), move) in enumerate(zip(rows, moves, strict=True)):
            keys, size, stopped = map(sum, zip(*(share.sizes[at] for share in shares), strict=True))
            owner = self._table.writer_of(move) if move else "" if instance.is_global else instance.region
            unreplicated = sum(any(_is_under(key, each) for each in stored) for key in late)
            storing = [region for region in regions if self._table.residency.allows(region, stored[0])]
            restricted = len(storing) < len(regions)
            if not (prefix or keys or owner or unreplicated or restricted or instance.number in (0, *limits)):
                continue
            limit = limits.get(instance.number, shared)
            found.append({
                "database": None if prefix else instance.number,
                "prefix": prefix.decode(errors="backslashreplace") or None,
                "scope": "regional" if not instance.is_global else "homed" if owner else "global",
                # Only the regional prefixes of a database whose other keys are shared.
                "partial": not (prefix or instance.is_global or instance.number in regional_in(settings)),
                "region": None if instance.is_global else instance.region,
                "owner": owner or None,
                "stored_in": storing if restricted else None,
                "failover": None if not owner else "automatic" if move and move.voters else "manual",
                "moving": instance.moving or bool(move and (move.cut is None or self._table.lacks_adoption(move))),
                "fenced": [fence.region for fence in self._table.open_fences(move)] if move else [],
                "policy": names[ruling.level_of(prefix)],
                "keys": keys,
                "bytes": size,
                "complete": not stopped and len(late) < keys_max,
                "limit_bytes": None if prefix else limit.size or None,
                "eviction": limit.policy if limit.size and not prefix else None,
                "unreplicated_keys": unreplicated,
            })  # fmt: skip
        return found

    async def prefix_instances(self, settings: Settings, regions: Sequence[str]) -> list[Instance]:
        """The instances of global databases that have keys with a regional prefix. Raises `Unavailable`."""
        if not regional_prefixes(settings):
            return []
        key_map, numbers = key_map_of(settings, regions[0]), sorted({*range(DATABASES)} - {*regional_in(settings)})
        instances = [instance_in(settings, number, region) for number in numbers for region in regions]
        shares = await self._jobs.run_everywhere(
            Measure([(*key_map.stored_prefixes(each.id),) for each in instances], 1)
        )
        return [each for at, each in enumerate(instances) if any(share.sizes[at][0] for share in shares)]

    def _rows(
        self, settings: Settings, regions: Sequence[str], policies: Mapping[bytes, str], used: Sequence[Instance]
    ) -> Iterator[_Row]:
        regional, maps = regional_in(settings), {region: key_map_of(settings, region) for region in regions}
        for number in range(DATABASES):
            for region in regions if number in regional else [ALL_REGIONS]:
                instance = instance_in(settings, number, region)
                yield _Row(instance, b"", (database_prefix(instance.id),))
            for region in regions if number and number not in regional else ():
                if (instance := instance_in(settings, number, region)).holder or instance in used:
                    yield _Row(instance, b"", tuple(maps[region].stored_prefixes(instance.id)))
        paths = (path.removeprefix("buckets.") for path in settings if path.startswith("buckets."))
        buckets = {*policies, *(path.rpartition(".")[0].encode() for path in paths)}
        buckets |= {move.prefix for move, _ in self._table.moves() if move.region and not database_with(move.prefix)}
        ids = [instance_in(settings, number, ALL_REGIONS).id for number in range(DATABASES) if number not in regional]
        regional_buckets = tuple(regional_prefixes(settings))
        for prefix in sorted(buckets - {b""}):
            for region in regions if prefix.startswith(regional_buckets) else [ALL_REGIONS]:
                stored = tuple(maps.get(region, maps[regions[0]]).stored(each, prefix) for each in ids)
                yield _Row(instance_in(settings, 0, region), prefix, stored)

    async def _late_keys(self, settings: Settings, regions: Sequence[str], keys_max: int) -> list[bytes]:
        """The stored keys that have unreplicated writes."""
        found: list[bytes] = []
        for instance in (instance_in(settings, n, each) for n in range(DATABASES) for each in (ALL_REGIONS, *regions)):
            current = database_prefix(instance.id)
            for late_set in self._late_sets.of(instance):
                start: bytes | None = b""
                while start is not None and len(found) < keys_max:
                    late, start = await self._transfers.list_late(late_set, start)
                    found += [
                        recorded_key(each.key) if late_set.epoch else current + client_key(each.key) for each in late
                    ]
        return found


def _is_under(key: bytes, prefix: bytes) -> bool:
    return key.startswith(prefix) if prefix else client_key(key) == key
