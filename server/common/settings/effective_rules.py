"""Effective rules: where each key is stored, which regions read and write it, how it merges, and what limits it.

Pure: a function of the settings, the membership and the ownership table. A key belongs to the *range* of its database,
its longest listed prefix and its instance, so ranges are disjoint.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASES,
    client_key,
    database_of,
    database_prefix,
)
from everwrite.server.common.placement.residency import Rule, Rules, excluded
from everwrite.server.common.settings.global_settings import (
    Settings,
    failover_in,
    policies_in,
    regional_in,
    regional_prefixes,
    switched_on,
)
from everwrite.server.common.settings.instance_settings import Instance, instance_in, instances_in
from everwrite.server.common.settings.memory_settings import MemoryLimit, limits_in, with_inherited
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.settings.scope_settings import key_map_of

__all__ = ["ClusterState", "EffectiveRules", "Home", "Range", "Sources", "limits_at"]

DEFAULT_POLICY: Final = "lww"


class Home(NamedTuple):
    """The region that writes a bucket or database; empty if every region does.

    `automatic`: whether it fails over by itself. None: it will wherever that is possible.
    """

    region: str
    automatic: bool | None = False

    def moved(self, region: str, automatic: bool | None) -> Home:
        """The home after a move. With `automatic` None, it is manual only if an operator has chosen that."""
        stays_manual = automatic is None and self.region and self.automatic is False
        return Home(region, automatic if region and not stays_manual else False)


class ClusterState(NamedTuple):
    """The inputs of the effective rules.

    Attributes:
        regions: The members.
        expelled: Former members, whose instances may still be stored.
        homes: The ownership table, by stored prefix. None: the homes that the settings name.
        drained: The stand-in of each drained region.
        policies: The conflict policies in the node's own configuration, which the settings override.
        residency: The residency rules in force. None: those of the settings.
    """

    settings: Settings
    regions: Collection[str]
    expelled: Collection[str] = ()
    homes: Mapping[bytes, Home] | None = None
    drained: Mapping[str, str] = {}
    policies: Mapping[bytes, str] = {}
    residency: Rules | None = None


class Range(NamedTuple):
    """The keys of one instance of `database` whose longest listed prefix is `prefix`. Regions are sorted.

    Attributes:
        instance: The region that the keys belong to, or `ALL_REGIONS` for global keys.
        stored_id: The database id under which they are stored. A keeper's instance has the global one.
        stored_in: The regions that store them, as standby copies too.
        readers: Those of them whose clients see the keys.
        owner: The only region that may write them; empty if there is no such rule.
        writers: The regions that execute their writes.
        automatic: Whether the owner fails over automatically.
        alias: Their database number in the region that has taken them over; otherwise 0.
        pool: The database number whose `limit` they count against, or None for the cluster's.
    """

    database: int
    prefix: bytes
    instance: str
    stored_id: int
    stored_in: tuple[str, ...]
    readers: tuple[str, ...]
    owner: str
    writers: tuple[str, ...]
    automatic: bool
    alias: int
    policy: str
    pool: int | None
    limit: MemoryLimit

    @property
    def stored_prefix(self) -> bytes:
        """The prefix of its stored keys, which those of longer prefixes share."""
        return database_prefix(self.stored_id) + self.prefix

    @property
    def is_regional(self) -> bool:
        """Whether it belongs to one region."""
        return self.instance != ALL_REGIONS

    def __str__(self) -> str:
        bucket = f"bucket {self.prefix.decode(errors='backslashreplace')} in " if self.prefix else ""
        return f"{bucket}database {self.database}" + f" of {self.instance}" * self.is_regional


class Sources(NamedTuple):
    """The settings and commands behind the rules of a range. None at all: the default applies."""

    scope: list[str]
    storage: list[str]
    writer: list[str]
    policy: list[str]
    limit: list[str]


class _ByPrefix[T]:
    """Finds the bucket of a stored key, as the data path does."""

    def __init__(self, values: Mapping[bytes, T], default: T) -> None:
        self.items = [(b"", default), *values.items()]
        self._buckets = Buckets({prefix: at for at, prefix in enumerate(values, 1)})

    def find(self, stored: bytes) -> tuple[bytes, T]:
        return self.items[self._buckets.level_of(stored)]


class EffectiveRules:
    """The ranges of a cluster.

    Attributes:
        regions: The members, sorted.
        residency: The residency rules.
        homes: The homes by stored prefix.
        keepers: The regional prefixes, each with its keeper or an empty string.
        prefixes: The client prefixes at which a rule changes, sorted, from the empty one.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state, settings = state, state.settings
        self.regions = tuple(sorted(state.regions))
        self.residency = rules_in(settings) if state.residency is None else state.residency
        self.homes = _homes_in(settings) if state.homes is None else state.homes
        self._regional, self.keepers = regional_in(settings), regional_prefixes(settings)
        self._owners = sorted({*self.regions, *state.expelled, *self.keepers.values()} - {""})
        self._instances = {
            (number, owner): instance_in(settings, number, owner)
            for number in range(DATABASES)
            for owner in (ALL_REGIONS, *self._owners)
        }
        self._aliases = {(each.holder, each.alias): each for each in self._instances.values() if each.holder}
        self._maps = {region: key_map_of(settings, region) for region in self._owners}
        self._ids = {place: each.id for place, each in self._instances.items()}
        self._excluded = {region: excluded(self.residency, region) for region in self.regions}
        self._limits = {region: limits_at(settings, region) for region in ("", *(each for each, _ in self._aliases))}
        policies = {**state.policies, **{prefix: each.name for prefix, each in policies_in(settings).items()}}
        if not switched_on(settings, "resolvers"):
            policies = {prefix: "siblings" if name == "custom" else name for prefix, name in policies.items()}
        self._policies = _ByPrefix({prefix: name for prefix, name in policies.items() if name}, DEFAULT_POLICY)
        self._homes = _ByPrefix(self.homes, Home(""))
        listed = (*policies, *self.homes, *self.keepers, *(rule.prefix for rule in self.residency))
        self.prefixes = tuple(sorted({b"", *map(client_key, listed)}))

    def ranges(self, split_at: Iterable[bytes] = ()) -> Iterator[Range]:
        """All ranges. With each other's `prefixes` in `split_at`, two sets of rules have comparable ones."""
        for prefix in sorted({*self.prefixes, *split_at}):
            for number in range(DATABASES):
                yield from self.instances(number, prefix)

    def instances(self, number: int, prefix: bytes) -> list[Range]:
        """The ranges that begin at a prefix or key of a database: the global one, or one for each region."""
        is_regional = number in self._regional or prefix.startswith(tuple(self.keepers))
        return [self._range(number, prefix, owner) for owner in (self._owners if is_regional else [ALL_REGIONS])]

    def of_key(self, number: int, key: bytes, region: str) -> Range:
        """The range of a key, as the clients of a member name it."""
        if taken := self._aliases.get((region, number)):
            number, region = taken.number, taken.region
        ranges = self.instances(number, self._longest_prefix(key))
        return next(each for each in ranges if each.instance in (region, ALL_REGIONS))

    def sources(self, keys: Range) -> Sources:
        """What determines the rules of a range."""
        settings, database = self.state.settings, f"databases.{keys.database}"
        buckets = [_bucket_path(each) for each in self.prefixes if each and keys.prefix.startswith(each)]

        def named(name: str, *stems: str) -> list[str]:
            return [f"{stem}.{name}={settings[f'{stem}.{name}']}" for stem in stems if f"{stem}.{name}" in settings]

        scope = [each for each in named("scope", database, *buckets) if each.endswith("=regional")]
        storage = named("regions", database) + named("regions", *buckets)[-1:] + named("standby", database, *buckets)
        if self.residency != rules_in(settings):
            storage = ["the previous residency rules, until their change takes effect"]
        writer = scope
        if keys.alias:
            writer = [f"`everwrite database take-over {keys.database} {keys.instance}`"]
        elif keys.owner and not keys.is_regional:
            bucket = client_key(self._homes.find(database_prefix(keys.database) + keys.prefix)[0])
            is_set = not bucket and settings.get(f"{database}.home") == keys.owner
            moved = f"the home of {Rule(keys.database, bucket).name} in `everwrite ownership`"
            writer = named("home", database) if is_set else [moved]
        elif drained := [each for each in keys.readers if each in self.state.drained]:
            writer = [f"`everwrite region drain {each}`" for each in drained]
        policy = []
        if bucket := self._policies.find(keys.stored_prefix)[0]:
            policy = named("policy", _bucket_path(bucket)) or [f"{Rule(0, bucket).name} in the node's configuration"]
            policy += ["features.resolvers=off"] * (policy[0].endswith("=custom") and keys.policy != "custom")
        limit = named("maxmemory", f"databases.{keys.alias or keys.database}", database, "memory")[:1]
        return Sources(scope, storage, writer, policy, limit)

    def _longest_prefix(self, key: bytes) -> bytes:
        return max(filter(key.startswith, self.prefixes))

    def _range(self, number: int, prefix: bytes, region: str) -> Range:
        instance, stored_id, drained = self._instances[number, region], self._ids[number, region], self.state.drained
        if instance.is_global:
            owner, automatic = self._homes.find(database_prefix(number) + prefix)[1]
        else:
            stored_id = database_of(self._maps[region].stored(stored_id, prefix))
            owner, automatic = instance.holder or drained.get(region, region), False
        stored = database_prefix(stored_id) + prefix
        stored_in = tuple(each for each in self.regions if stored not in self._excluded[each])
        readers = tuple(each for each in stored_in if self._selects(each, instance))
        writing = {owner} if owner else {drained.get(each, each) for each in readers}
        writers = tuple(each for each in stored_in if each in writing and readers)
        (shared, own), selected = self._limits[instance.holder], instance.alias or number
        return Range(
            number, prefix, region, stored_id, stored_in, readers, owner, writers,
            bool(automatic) and len(stored_in) > 1, instance.alias,
            self._policies.find(stored)[1], selected if selected in own else None, own.get(selected, shared),
        )  # fmt: skip

    def _selects(self, region: str, instance: Instance) -> bool:
        is_shadowed = (region, instance.number) in self._aliases
        return region == instance.holder or (instance.region in (region, ALL_REGIONS) and not is_shadowed)


def limits_at(settings: Settings, region: str) -> tuple[MemoryLimit, dict[int, MemoryLimit]]:
    """The cluster's limit, and a region's separate limits by database number."""
    shared, own = limits_in(settings)
    aliases = {each.alias: each.number for each in instances_in(settings) if region and each.holder == region}
    return shared, with_inherited(shared, own, aliases)


def _bucket_path(prefix: bytes) -> str:
    return f"buckets.{prefix.decode(errors='replace')}"


def _homes_in(settings: Settings) -> dict[bytes, Home]:
    return {
        database_prefix(number): Home(str(home), failover_in(settings, number))
        for number in range(1, DATABASES)
        if (home := settings.get(f"databases.{number}.home"))
    }
