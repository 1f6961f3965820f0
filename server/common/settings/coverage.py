"""Coverage: which keys a backup or an export holds, under which rules, and up to which write of each region. Pure.

A key's absence from a copy means that it was deleted only if the key is in `Coverage.held`. Sets of keys are filters of
stored keys, which stay comparable across changes of scope, since those move no key.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property, lru_cache, reduce
from operator import or_
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from everwrite.crdt.database_keys import ALL_REGIONS, DATABASES, region_tag
from everwrite.crdt.key_filter import ALL_KEYS, NO_KEYS, KeyFilter
from everwrite.server.common.placement.residency import Rules, excluded, left_out
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules, Range
from everwrite.server.common.settings.global_settings import Settings, Value
from everwrite.server.common.settings.instance_settings import SECTION as INSTANCES

__all__ = ["Coverage", "Gap", "Origins", "filter_of", "gaps_by_holders", "held_by", "name_gaps", "scopes_in"]

_NAMED_MAX: Final = 12

Origins = dict[str, dict[int, tuple[int, int]]]


class Gap(msgspec.Struct, frozen=True):
    """Keys that a copy lacks. `instance`: their region, or "*". A copy of one of the regions `held_in` has them."""

    databases: tuple[int, ...]
    prefix: str
    instance: str
    held_in: tuple[str, ...]

    def __str__(self) -> str:
        parts = [f"bucket {self.prefix}"] if self.prefix else []
        if len(self.databases) < DATABASES:
            parts.append(f"database{'s' * (len(self.databases) > 1)} {', '.join(map(str, self.databases))}")
        return (" in ".join(parts) or "all databases") + f" of {self.instance}" * (self.instance != ALL_REGIONS)


class _Layout(NamedTuple):
    rules: EffectiveRules
    ranges: list[Range]


class Coverage(msgspec.Struct, frozen=True, dict=True):
    """What a copy of the data of `region` holds.

    Attributes:
        regions: The members of the cluster.
        expelled: Former members, whose regional keys stay stored.
        scopes: See `scopes_in`.
        residency: The rules by which regions served their clients.
        positions: By region, the Unix time in ms of its newest write in the copy; absent if there is none.
        origins: By region and origin, the timestamps up to which all parts of the copy have its writes, and any part.
            None for a release before 0.5.
        lagging: The regions that had acknowledged later writes, or could not be asked.
        unfilled: The source was still bootstrapping, so the copy may lack any key.
        standbys: Whether it has the standby copies of other regions' keys, which backups do and clients do not see.
    """

    region: str
    regions: tuple[str, ...]
    expelled: tuple[str, ...] = ()
    scopes: dict[str, Value] = {}
    residency: Rules = ()
    positions: dict[str, int] = {}
    lagging: tuple[str, ...] = ()
    unfilled: bool = False
    standbys: bool = True
    origins: Origins | None = None

    @cached_property
    def _layout(self) -> _Layout:
        return _layout(tuple(sorted(self.scopes.items())), self.regions, self.expelled, self.residency)

    @property
    def rules(self) -> EffectiveRules:
        """The cluster's rules at the time of the copy, without homes, policies and limits."""
        return self._layout.rules

    @cached_property
    def keys(self) -> KeyFilter:
        """All keys that the cluster could have at the time of the copy."""
        return self._filter(self._layout.ranges)

    @cached_property
    def held(self) -> KeyFilter:
        """The keys that the copy holds completely, up to its `origins`."""
        if self.unfilled:
            return NO_KEYS
        if self.standbys:
            return ALL_KEYS - excluded(self.residency, self.region)
        return self._filter(each for each in self._layout.ranges if self.region in each.readers)

    def ranges_of(
        self, region: str, databases: Collection[int], prefix: bytes, split_at: Collection[bytes] = ()
    ) -> list[Range]:
        """The global ranges and those of one region that have keys within some databases and a prefix."""
        first = max(filter(prefix.startswith, (*self.rules.prefixes, *split_at)))
        return [
            each
            for each in self.rules.ranges(split_at)
            if each.instance in (region, ALL_REGIONS)
            and each.database in databases
            and (each.prefix == first or each.prefix.startswith(prefix))
            and each.stored_prefix in self.keys
        ]

    def behind(self, other: Coverage) -> list[str]:
        """The regions of which another copy has writes that this one lacks.

        The nodes of a region replicate independently, so a later write of one says nothing about those of another.
        """
        regions = sorted({*self.lagging, *self.expelled})
        if self.origins is None or other.origins is None:
            return [each for each in regions if self.positions.get(each, 0) < other.positions.get(each, 0)]
        # The shards of one region stay apart while a region is away, which must not make each copy lack the last one.
        bound = int(other.region != self.region)
        return [
            region
            for region in regions
            if any(
                self.origins.get(region, {}).get(origin, (0, 0))[0] < reached[bound]
                for origin, reached in other.origins.get(region, {}).items()
            )
        ]

    def until(self, at_ms: int) -> Coverage:
        """The coverage without the writes after a Unix time."""
        last = at_ms << 16 | 0xFFFF
        origins = self.origins and {
            region: {origin: (min(low, last), min(high, last)) for origin, (low, high) in its.items()}
            for region, its in self.origins.items()
        }
        return replace(self, positions={each: min(ms, at_ms) for each, ms in self.positions.items()}, origins=origins)

    def meet(self, other: Coverage) -> Coverage:
        """The coverage of a copy that has parts from both, such as from two shards."""
        shared = sorted(self.positions.keys() & other.positions.keys())
        return replace(
            self,
            positions={each: min(self.positions[each], other.positions[each]) for each in shared},
            origins=None if self.origins is None or other.origins is None else _met(self.origins, other.origins),
            lagging=tuple(sorted({*self.lagging, *other.lagging})),
            unfilled=self.unfilled or bool(self.held - other.held),
        )

    def gaps(self, keys: KeyFilter | None = None) -> list[Gap]:
        """Describe some of the cluster's keys; by default those that the copy lacks."""
        keys = self.keys - self.held if keys is None else keys & self.keys
        if not keys:
            return []
        ranges = [
            each for each in self.rules.ranges(prefix for _, _, prefix in keys.classes()) if each.stored_prefix in keys
        ]
        groups: dict[tuple[str, bytes], dict[int, tuple[str, ...]]] = {}
        for each in ranges:
            regions = each.stored_in if self.standbys else each.readers
            groups.setdefault((each.instance, each.prefix), {})[each.database] = regions
        found = []
        for (instance, prefix), databases in sorted(groups.items()):
            # A database that is named as a whole needs no entry for its buckets.
            whole = groups.get((instance, b""), {}) if prefix else {}
            for regions in sorted({regions for number, regions in databases.items() if number not in whole}):
                numbers = tuple(number for number, its in databases.items() if its == regions or number in whole)
                found.append(Gap(numbers, prefix.decode(errors="backslashreplace"), instance, regions))
        return found

    def warnings(self) -> list[str]:
        """One sentence for each reason why the copy is not the whole cluster; none if it is."""
        found = [left_out(self.residency, self.region)]
        if self.unfilled:
            found.append(f"{self.region} was still bootstrapping, so its copy may lack any key")
        if not self.standbys:
            hidden = self._filter(
                each
                for each in self._layout.ranges
                if self.region not in each.readers and (each.is_regional or self.region in each.stored_in)
            )
            for regions, names in gaps_by_holders(self.gaps(hidden)).items():
                remedy = f"copy them from a node of {regions}" if regions else "no region serves them"
                found.append(
                    f"the clients of {self.region} do not see the keys of {names}, so they are left out: {remedy}"
                )
        if self.lagging:
            found.append(f"the copy may lack the latest writes of {', '.join(self.lagging)}")
        return [*filter(None, found)]

    def _filter(self, ranges: Iterable[Range]) -> KeyFilter:
        return filter_of(ranges, self.rules.prefixes)


def _met(one: Origins, other: Origins) -> Origins:
    found: Origins = {}
    for region in one.keys() | other.keys():
        sides = one.get(region, {}), other.get(region, {})
        for origin in sides[0].keys() | sides[1].keys():
            lows, highs = zip(*(side.get(origin, (0, 0)) for side in sides), strict=True)
            found.setdefault(region, {})[origin] = min(lows), max(highs)
    return found


@lru_cache(maxsize=16)
def _layout(
    scopes: tuple[tuple[str, Value], ...], regions: tuple[str, ...], expelled: tuple[str, ...], residency: Rules
) -> _Layout:
    rules = EffectiveRules(ClusterState(dict(scopes), regions, expelled, residency=residency))
    # A region that may not store its own instance cannot have written it.
    ranges = [
        each
        for each in rules.ranges()
        if each.stored_in and (each.instance not in regions or each.instance in each.stored_in or each.alias)
    ]
    return _Layout(rules, ranges)


def filter_of(ranges: Iterable[Range], prefixes: Iterable[bytes]) -> KeyFilter:
    """The stored keys of ranges that were split at these prefixes."""
    classes = {(each.database, region_tag(each.stored_id), each.prefix) for each in ranges}
    return KeyFilter(prefixes, {tag for _, tag, _ in classes}, lambda *each: each in classes)


def scopes_in(settings: Settings) -> dict[str, Value]:
    """The settings that decide which region a key belongs to."""
    return {
        path: value
        for path, value in settings.items()
        if path.startswith(INSTANCES) or path.endswith((".scope", ".keeper"))
    }


def held_by(copies: Iterable[Coverage]) -> KeyFilter:
    """The keys that at least one of the copies holds."""
    return reduce(or_, (each.held for each in copies), NO_KEYS)


def gaps_by_holders(gaps: Sequence[Gap]) -> dict[str, str]:
    """For messages: the names of gaps, by the regions that hold them, as in "a or b"."""
    return {
        " or ".join(regions): name_gaps([gap for gap in gaps if gap.held_in == regions])
        for regions in sorted({gap.held_in for gap in gaps})
    }


def name_gaps(gaps: Sequence[Gap]) -> str:
    """A list for a message."""
    more = f" and {len(gaps) - _NAMED_MAX} more" if len(gaps) > _NAMED_MAX else ""
    return "; ".join(map(str, gaps[:_NAMED_MAX])) + more
