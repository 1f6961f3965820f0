"""What the scopes of databases and buckets mean for stored keys."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES, database_prefix
from everwrite.crdt.key_map import KeyMap
from everwrite.server.common.settings.global_settings import Settings, regional_in, regional_prefixes
from everwrite.server.common.settings.instance_settings import Instance, database_ids, instance_in, instances_in

__all__ = ["PrefixChange", "instance_rows", "key_map_of", "prefix_changes"]


def key_map_of(settings: Settings, region: str) -> KeyMap:
    """The mapping from the keys of a region's clients to stored keys."""
    regional, keepers = regional_in(settings), regional_prefixes(settings)
    ids = {
        name: [instance_in(settings, number, name).id if name else 0 for number in range(DATABASES)]
        for name in {region, ALL_REGIONS, *keepers.values()}
    }
    shared = [-1 if number in regional else each for number, each in enumerate(ids[ALL_REGIONS])]
    prefixes = {prefix: ids[keeper] for prefix, keeper in keepers.items()}
    return KeyMap(database_ids(settings, region), shared, ids[region], prefixes)


def instance_rows(settings: Settings, region: str) -> dict[Instance, list[bytes]]:
    """The instances in the ownership table of a region, with their stored prefixes."""
    key_map, regional = key_map_of(settings, region), regional_in(settings)
    regions = sorted({region, *regional_prefixes(settings).values()} - {""})
    rows = [instance_in(settings, n, each) for n in range(DATABASES) if key_map.has_instances(n) for each in regions]
    rows += [each for each in instances_in(settings) if not (each.is_global and each.number in regional)]
    return {each: key_map.stored_prefixes(each.id) for each in rows}


class PrefixChange(NamedTuple):
    """A prefix that becomes `regional`, or global. `keeper`: the region whose keys of it stay in use; empty: none."""

    prefix: bytes
    regional: bool
    keeper: str

    @property
    def bucket(self) -> str:
        """The path of its settings."""
        return f"buckets.{self.prefix.decode(errors='replace')}"

    def abandoned(self, settings: Settings, regions: Iterable[str]) -> Iterator[bytes]:
        """The stored prefixes that no client reaches after the change, and which therefore have to be empty."""
        owners = ([] if self.keeper else [ALL_REGIONS]) if self.regional else sorted(regions)
        for number in sorted({*range(DATABASES)} - {*regional_in(settings)}):
            for owner in owners:
                yield database_prefix(instance_in(settings, number, owner).id) + self.prefix


def prefix_changes(before: Settings, after: Settings) -> list[PrefixChange]:
    """The prefixes whose scope differs between two versions of the settings."""
    old, new = regional_prefixes(before), regional_prefixes(after)
    return [PrefixChange(prefix, prefix in new, (old | new)[prefix]) for prefix in sorted(old.keys() ^ new.keys())]
