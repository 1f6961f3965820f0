"""Which regions may store a key, and the phases in which that changes. Pure: no I/O, no clock.

docs/internals/protocols/residency.md has the protocol.
"""

import enum
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache, reduce
from itertools import accumulate, permutations
from operator import and_
from typing import Final

import msgspec

from everwrite.crdt.database_keys import client_key, database_number, database_of, instance_id
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.server.common.placement.region_paths import Paths, Topology

__all__ = [
    "NO_PLAN",
    "Phase",
    "ResidencyPlan",
    "Rule",
    "Rules",
    "excluded",
    "left_out",
    "name_keys",
    "recovery_lag",
    "restricted_keys",
    "stored_nowhere",
    "unshared",
]


class Rule(msgspec.Struct, array_like=True, frozen=True):
    """The settings of the bucket `prefix` or, if that is empty, of the database `number`.

    `regions`: empty for all. `standby`: regions with the standbys of their instances; the others have none. None: every
    region is a standby. `keeper`: the region whose instance has the bucket's global keys.
    """

    number: int
    prefix: bytes
    regions: tuple[str, ...] = ()
    standby: tuple[tuple[str, tuple[str, ...]], ...] | None = None
    keeper: str = ""

    @property
    def name(self) -> str:
        """What it covers, for people."""
        return f"bucket {self.prefix.decode(errors='replace')}" if self.prefix else f"database {self.number}"

    def __str__(self) -> str:
        parts = [f"only in {', '.join(self.regions)}"] if self.regions else []
        if self.standby is not None:
            parts += [f"with {owner}'s standby in {', '.join(others)}" for owner, others in self.standby if others]
            parts += [] if any(others for _, others in self.standby) else ["without standbys"]
        literal = " (a literal *, not a pattern)" * (b"*" in self.prefix)
        return f"{self.name}{literal} {' and '.join(parts)}"


# Sorted by prefix.
Rules = tuple[Rule, ...]


@lru_cache(maxsize=256)
def _tag(region: str) -> int:
    return instance_id(0, region) if region else 0


def _instances_at(rule: Rule, region: str) -> set[int]:
    return {_tag(region), *(_tag(owner) for owner, others in rule.standby or () if region in others)}


@lru_cache(maxsize=256)
def excluded(rules: Rules, region: str) -> KeyFilter:
    """The keys that a region may not store. A key obeys its database, its longest bucket and its instance."""
    instances = {rule: {0, *_instances_at(rule, region)} for rule in rules if rule.standby is not None}
    buckets = {each.prefix: [r for r in rules if r.prefix and each.prefix.startswith(r.prefix)] for each in rules}
    databases = {rule.number: [rule] for rule in rules if not rule.prefix}

    def excludes(number: int, tag: int, prefix: bytes) -> bool:
        nested, whole = buckets.get(prefix, []), databases.get(number, [])
        limits = [rule for rule in nested if rule.regions][-1:] + [rule for rule in whole if rule.regions]
        owner = tag or max((_tag(rule.keeper) for rule in nested), default=0)
        return any(region not in rule.regions for rule in limits) or any(
            owner not in instances[rule] for rule in nested + whole if rule.standby is not None
        )

    return KeyFilter(buckets, set[int]().union(*instances.values()), excludes) or NO_KEYS


def _writable(regions: Iterable[str]) -> KeyFilter:
    tags = {0, *map(_tag, regions)}
    return KeyFilter((), tags, lambda _number, tag, _prefix: tag in tags)


def _keys_under(stored_prefix: bytes) -> KeyFilter:
    """The global keys of a database, or those of a bucket in any database."""
    database, bucket = database_number(database_of(stored_prefix)), client_key(stored_prefix)
    return KeyFilter(
        [bucket], (), lambda number, tag, prefix: not tag and database in (0, number) and prefix.startswith(bucket)
    )


def stored_nowhere(rules: Rules, regions: Collection[str]) -> KeyFilter:
    """The keys that none of these regions may store."""
    return reduce(and_, (excluded(rules, region) for region in regions))


@lru_cache(maxsize=64)
def restricted_keys(rules: Rules, region: str, regions: frozenset[str]) -> Mapping[frozenset[str], KeyFilter]:
    """The keys that `region` stores and some of the `regions` do not, by the set of those that do."""
    groups = {regions: _writable(regions) - excluded(rules, region)}
    for other in sorted(regions - {region}):
        lacking = excluded(rules, other)
        halves = (((held, keys - lacking), (held - {other}, keys & lacking)) for held, keys in groups.items())
        groups = {held: keys for pair in halves for held, keys in pair if keys}
    return {held: keys for held, keys in groups.items() if held != regions}


@lru_cache(maxsize=1024)
def unshared(rules: Rules, region: str, other: str) -> KeyFilter:
    """The keys that the clients of `region` can write and that `other` may not store."""
    return (excluded(rules, other) - excluded(rules, region)) & _writable([region])


def recovery_lag(rules: Rules, region: str, lags: Mapping[str, tuple[float, int]]) -> tuple[float, int]:
    """The RPO of a region's worst-copied keys, given the `lags` behind it by REGION or REGION/NODE."""
    if not rules:
        return min(lags.values())
    nearest = sorted(lags, key=lags.__getitem__)
    uncopied = [*accumulate((unshared(rules, region, name.partition("/")[0]) for name in nearest), and_)]
    return lags[nearest[uncopied.index(uncopied[-1])]]


def name_keys(keys: KeyFilter) -> str:
    """The first bucket or database of a filter that is not empty, for people."""
    number, _, prefix = keys.classes()[0]
    return Rule(number, prefix).name + (f" in database {number}" if prefix and number else "")


def left_out(rules: Rules, region: str) -> str:
    """A warning about the keys that a copy of a region's data lacks; empty if it has all."""
    names = ", ".join(rule.name for rule in rules if excluded((rule,), region))
    return names and f"residency rules keep keys of {names} out of {region}, so its copy lacks them"


class Phase(enum.IntEnum):
    """The steps of a change. Each begins when every data node has finished the one before."""

    PREPARE = 1  # every node passes the log entries whose tombstones the old regions may have collected
    WIDEN = 2  # links carry a key to its old and its new regions
    BACKFILL = 3  # the new regions copy the existing keys
    SWITCH = 4  # the new regions serve, and the old ones stop
    DRAIN = 5  # every node applies the writes from before the switch
    NARROW = 6  # links carry a key only to its new regions
    PURGE = 7  # the other regions remove it from their files
    DONE = 8


class ResidencyPlan(msgspec.Struct, array_like=True, frozen=True):
    """A change from the rules `old` to `new`, which come from the configuration document of the order `source`."""

    epoch: int = 0
    phase: Phase = Phase.DONE
    source: tuple[int, ...] = ()
    old: Rules = ()
    new: Rules = ()

    @property
    def order(self) -> tuple[int, int, tuple[int, ...]]:
        """The highest plan counts."""
        return self.epoch, self.phase, self.source

    @property
    def active(self) -> bool:
        """Whether any key is restricted, or was until this change."""
        return bool(self.new) or self.phase is not Phase.DONE

    @property
    def is_changing(self) -> bool:
        """Whether it is unfinished, and not a mere withdrawal."""
        return self.phase is not Phase.DONE and self.old != self.new

    @property
    def serving(self) -> Rules:
        """The rules by which regions serve clients."""
        return self.new if self.phase >= Phase.SWITCH else self.old

    @property
    def voting(self) -> Rules:
        """The rules by which regions form quorums."""
        return self.new if self.phase >= Phase.NARROW else self.old

    def is_same_change(self, other: ResidencyPlan) -> bool:
        """Whether two plans are phases of one change."""
        return (self.epoch, self.new) == (other.epoch, other.new)

    def followed_by(self, rules: Rules, source: tuple[int, ...] = ()) -> ResidencyPlan:
        """The first phase of the next change."""
        return ResidencyPlan(self.epoch + 1, Phase.PREPARE if self.new else Phase.WIDEN, source, self.new, rules)

    def can_withdraw(self, done: int, regions: Iterable[str]) -> bool:
        """Whether no node can have acted on this change, judged by a data node that has finished the phase `done`.

        Other nodes may be in the phase after that one. Keys reach new regions from WIDEN on.
        """
        if not self.is_changing or self.phase > Phase.WIDEN:
            return False
        is_preparing = self.phase is Phase.PREPARE and done < Phase.PREPARE
        return is_preparing or not any(excluded(self.old, each) - excluded(self.new, each) for each in regions)

    def withdrawn(self, source: tuple[int, ...] = ()) -> ResidencyPlan:
        """The plan that keeps the old rules. Its phases only renew the vectors that garbage collection relies on."""
        return ResidencyPlan(self.epoch + 1, Phase.PREPARE if self.old else Phase.DONE, source, self.old, self.old)

    def unsent(self, region: str) -> KeyFilter:
        """The keys that no link carries to or from a region."""
        if self.phase is Phase.PREPARE:
            return excluded(self.old, region)
        new = excluded(self.new, region)
        return new if self.phase >= Phase.NARROW else new & excluded(self.old, region)

    def holes(self, author: str, relay: str, target: str) -> KeyFilter:
        """The keys that `target` needs from the log of `author`, and that the copy of it at `relay` may lack."""
        return _holes(self.new if self.phase is Phase.DONE else self.old, self.new, author, relay, target)

    def can_relay(self, stored_prefix: bytes, author: str, relay: str, target: str) -> bool:
        """Whether the `holes` spare the keys of a database or bucket."""
        return not (self.active and _overlap(self, stored_prefix, author, relay, target))

    def blocked_path(self, topology: Topology, regions: Collection[str]) -> str:
        """Why a hub of the topology cannot relay between two of these regions; empty if all can."""
        paths = Paths(topology)
        for source, target in permutations(sorted(regions), 2):
            for hub in sorted({hub for way in paths.all_ways(source, target) for hub in way[1:-1]} & {*regions}):
                if holes := self.holes(source, hub, target):
                    return f"the hub {hub} would relay {name_keys(holes)} from {source} to {target} without storing it"
        return ""


NO_PLAN: Final = ResidencyPlan()


@lru_cache(maxsize=4096)
def _overlap(plan: ResidencyPlan, stored_prefix: bytes, author: str, relay: str, target: str) -> bool:
    return bool(plan.holes(author, relay, target) & _keys_under(stored_prefix))


@lru_cache(maxsize=4096)
def _holes(old: Rules, new: Rules, author: str, relay: str, target: str) -> KeyFilter:
    if relay in (author, target):
        return NO_KEYS
    later = excluded(new, relay) - excluded(new, author) - excluded(new, target)
    if old == new:
        return later
    unneeded = [excluded(old, region) & excluded(new, region) for region in (author, target)]
    return later | (excluded(old, relay) - unneeded[0] - unneeded[1])
