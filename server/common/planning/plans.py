"""A plan: the difference between two sets of effective rules, with the size of each range and the reasons to refuse it.

`Draft.compare` finds the ranges that matter, the caller measures `Draft.wanted`, and `Draft.plan` judges the result.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from everwrite.crdt.database_keys import DATABASES, client_key
from everwrite.server.common.planning.changes import Change, Conditions
from everwrite.server.common.planning.effects import Kind, PlannedEffect, is_deleted, limit_text, steps_of
from everwrite.server.common.planning.invariants import violations
from everwrite.server.common.planning.sizes import Size, Sizes, bytes_text, total
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules, Range
from everwrite.server.common.settings.global_settings import Value, differences, regional_in
from everwrite.server.common.settings.memory_settings import MemoryLimit, limit_path, limits_in
from everwrite.server.common.settings.residency_settings import is_residency, rules_in
from everwrite.server.common.util.refusal_texts import RefusalText

__all__ = ["ChangePlan", "Draft", "Effect", "Refusal", "SettingChange"]


class Effect(msgspec.Struct):
    """What happens to the keys of `subject`. Sizes are estimates, and null if no region that stores the keys answers.

    `keys_max` exceeds `keys` if several large ranges share a database. `ends` names a guarantee that ends.
    """

    kind: Kind
    subject: str
    text: str
    regions: tuple[str, ...]
    keys: int | None
    keys_max: int | None
    bytes: int | None
    ends: str | None
    irreversible: bool


class Refusal(msgspec.Struct, frozen=True):
    """A cause and a way forward. `forceable`: `force` overrides it."""

    text: str
    forceable: bool = False


class SettingChange(msgspec.Struct):
    """A setting that differs; null if it is not set."""

    path: str
    before: Value | None
    after: Value | None


class ChangePlan(msgspec.Struct):
    """What a change would do to the configuration `version`. With `refusals`, it would not be made."""

    version: int
    settings: list[SettingChange]
    effects: list[Effect]
    warnings: list[str]
    refusals: list[Refusal]
    irreversible: bool


class _Hazard(NamedTuple):
    """A refusal that applies if one of the `regions` has keys of a range, and `if_unknown` if none of them answers."""

    keys: Range
    regions: Sequence[str]
    refusal: Refusal
    if_unknown: Refusal | None = None


class _Pool(NamedTuple):
    """The keys that share a limit in one region."""

    region: str
    number: int | None
    limit: MemoryLimit


class Draft:
    """A plan without sizes.

    Attributes:
        prefixes: The client prefixes that bound its ranges.
    """

    def __init__(self, state: ClusterState, change: Change, now: Conditions) -> None:
        self._change, self._now = change, now
        self._violations = [*violations(state, change, now)]
        self._after = EffectiveRules(change.applied_to(state, now))
        if rules_in(state.settings) != self._after.residency == now.residency.serving:
            state = state._replace(residency=now.residency.serving)  # the withdrawn rules never took effect
        self._before = EffectiveRules(state)
        self.prefixes = sorted({*self._before.prefixes, *self._after.prefixes})
        self._steps = defaultdict[tuple[PlannedEffect, bytes, str], list[Range]](list)
        self._roots: dict[tuple[PlannedEffect, int], bytes] = {}
        self._hazards: list[_Hazard] = []
        self._settings = [
            SettingChange(*each) for each in differences(self._before.state.settings, self._after.state.settings)
        ]
        # The ranges of each prefix that gets a residency rule and looks like a pattern.
        self._starred = {prefix: list[Range]() for prefix, restricts in self._patterns().items() if restricts}
        self._old_pools = defaultdict[_Pool, set[Range]](set)
        self._new_pools = defaultdict[_Pool, set[Range]](set)
        self._affected = self._affected_prefixes()

    def _affected_prefixes(self) -> tuple[bytes, ...]:
        """The client prefixes below which a range can differ. A limit that evicts concerns all ranges."""
        before, after, change = self._before, self._after, self._change
        shared, own = limits_in(after.state.settings)
        evicts = any(each.evicts for each in (shared, *own.values()))
        if evicts or change.expel or change.drains or before.state.residency != after.state.residency:
            return (b"",)
        homes = {*before.homes.items()} ^ {*after.homes.items()}
        return (*(_bucket_of(each.path).encode() for each in self._settings), *(client_key(each) for each, _ in homes))

    def compare(self, prefix: bytes) -> None:
        """Compare the ranges of one of the `prefixes`. Call it for each of them, in order."""
        for number in range(DATABASES) if prefix.startswith(self._affected) else ():
            successors = {each.stored_id: each for each in self._after.instances(number, prefix)}
            for old in self._before.instances(number, prefix):
                new = successors.get(old.stored_id)
                for pools, each in ((self._old_pools, old), (self._new_pools, new)):
                    for pool in _pools_of(each):
                        pools[pool].add(old)
                if (starred := self._starred.get(prefix.decode(errors="replace"))) is not None:
                    starred.append(old)
                if new == old:
                    continue
                self._hazards += self._hazards_of(old, new)
                for step in steps_of(old, new, self._after):
                    # A nested range is listed with the one around it, if the same happens to both.
                    root = self._roots.get((step, old.stored_id), prefix)
                    root = self._roots[step, old.stored_id] = root if prefix.startswith(root) else prefix
                    self._steps[step, root, old.instance].append(old)

    def at_risk(self) -> set[tuple[str, bytes]]:
        """The regions and stored prefixes where a single key refuses the change."""
        hazards = (each for each in self._hazards if not (self._change.force and each.refusal.forceable))
        return {(region, each.keys.stored_prefix) for each in hazards for region in each.regions}

    def wanted(self, region: str, *, shown: bool) -> set[tuple[str, bytes]]:
        """What to measure for the refusals and, if the plan is `shown`, for its effects; in `region` if possible."""
        groups: list[Iterable[Range]] = [*self._steps.values()] if shown else []
        if shown or not self._change.force:
            groups += [ranges for pool, ranges in self._new_pools.items() if not self._fitted(pool, ranges)]
            groups += self._starred.values()
        return self.at_risk() | {
            (at, each.stored_prefix)
            for ranges in groups
            for each in ranges
            for at in ([region] if region in each.stored_in else each.stored_in)
        }

    def plan(self, sizes: Sizes, version: int = 0) -> ChangePlan:
        """The plan, given those of the `wanted` sizes that are known."""
        effects = [
            _effect(step, _name(root, ranges), _total(ranges, sizes)) for (step, root, _), ranges in self._steps.items()
        ]
        refusals = [*map(Refusal, self._violations)]
        for hazard in self._hazards:
            size = _size_in(hazard.regions, hazard.keys, sizes)
            if refusal := hazard.if_unknown if size is None else size.keys and hazard.refusal:
                refusals.append(refusal)
        for effect, refusal in self._evictions(sizes):
            effects.append(effect)
            refusals.append(refusal)
        warnings = []
        for prefix, restricts in self._patterns().items():
            text = f"the prefix {prefix} is literal text, not a pattern: leave out the *"
            found = (_size_in(each.stored_in, each, sizes) for each in self._starred.get(prefix, ()))
            if restricts and not any(size and size.keys for size in found) and not self._change.force:
                refusals.append(Refusal(f"{text}, or add --force if keys will begin with it", forceable=True))
            else:
                warnings.append(f"{text}, unless keys begin with it")
        refusals += self._omissions()
        instance = self._change.instance
        settings = self._settings if instance is None else []
        forces_home = self._change.force and any(home.region for home in self._change.homes.values())
        sealed = (
            self._sealed_regions() if instance is not None or (forces_home and self._change.seal is not False) else []
        )
        warnings += [
            f"writes that have not left {each} are set aside: see `everwrite conflicts list --unreplicated`"
            for each in sealed
        ]
        refusals = [each for each in dict.fromkeys(refusals) if not (self._change.force and each.forceable)]
        irreversible = bool(self._change.expel or sealed) or any(each.irreversible for each in effects)
        return ChangePlan(version, settings, effects, warnings, refusals, irreversible)

    # -- keys that would be hidden

    def _hazards_of(self, old: Range, new: Range | None) -> Iterator[_Hazard]:
        after, change = self._after, self._change
        if change.expel:
            return  # its keys are out of reach already; `violations` guards the last copies
        if new is None:
            # If sizes are unknown, the nodes decide when they fence the keys.
            yield _Hazard(old, old.stored_in or after.regions, Refusal(self._scope_refusal(old)))
        elif is_deleted(old, new, after):
            text = f"{old.instance} was expelled, so this deletes {old}: flush it, or add --force"
            yield _Hazard(old, old.stored_in, Refusal(text, True), Refusal(text, True))
        elif change.instance is not None:
            holder, alias = change.instance.holder, change.instance.alias
            if old.database == alias and holder in old.readers and holder not in new.readers:
                refusal = Refusal(f"database {alias} is not empty in {holder}: choose another number")
                yield _Hazard(old, [holder], refusal, _uncounted(old, [holder]))
        elif (old.stored_in and not new.stored_in) or (old.readers and not new.readers):
            text = (
                f"no region could {'serve' if new.stored_in else 'store'} some keys of {old} under "
                f"{' and '.join(after.sources(new).storage) or 'these rules'}: allow "
                f"{(old.readers or old.stored_in)[0]} in each rule, or delete the keys first"
            )
            yield _Hazard(old, old.stored_in, Refusal(text), _uncounted(old, old.stored_in))
        elif new.stored_in and not old.stored_in:
            # A region that began to store such keys without their last copy would take them for deleted.
            for region in sorted({*self._now.stranded} - {*new.stored_in}):
                refusal = Refusal(f"{region} may have the last copy of keys of {old}: allow {region} too")
                yield _Hazard(old, [region], refusal, refusal)
        elif old.writers and not new.writers and new.owner:
            text = f"only {new.owner} could write the keys of {old}, but may not store them: allow it, or add --force"
            yield _Hazard(old, old.stored_in, Refusal(text, forceable=True))

    def _scope_refusal(self, old: Range) -> str:
        before, after = self._before.state.settings, self._after.state.settings
        number, cause = old.database, f"{old} has keys, which the change of scope would hide"
        if old.is_regional and old.instance not in self._after.regions:
            return (
                f"{cause}. They are the expelled region {old.instance}'s: run `everwrite database take-over {number} "
                f"{old.instance} --as NUMBER`, use or delete them, and hand the database back"
            )
        if (number in regional_in(before)) != (number in regional_in(after)):
            where = " in every region" if old.is_regional else ""
            return f"database {number} is not empty, so its scope cannot change: stop its clients, run FLUSHDB{where}"
        keepers = (self._before if old.is_regional else self._after).keepers
        prefix = next(filter(old.prefix.startswith, keepers))
        if old.is_regional:
            return f"{cause}: delete them in every region{keepers[prefix] and f' but {keepers[prefix]}'}"
        setting = f"buckets.{prefix.decode()}{RefusalText.NEEDS_KEEPER}REGION"
        return f"{cause}: name the region that keeps them, by adding {setting}"

    def _sealed_regions(self) -> list[str]:
        owners = {
            each.owner for (step, _, _), ranges in self._steps.items() if step.kind == "writer" for each in ranges
        }
        return sorted(owners.intersection(self._now.unreachable))

    # -- keys that would be evicted

    def _fitted(self, pool: _Pool, ranges: set[Range]) -> bool:
        """Whether these ranges have shared a limit that was as strict, so that the change evicts nothing more."""
        return any(
            ranges <= members and old.limit.size <= pool.limit.size and old.limit.is_volatile <= pool.limit.is_volatile
            for old, members in self._old_pools.items()
        )

    def _evictions(self, sizes: Sizes) -> Iterator[tuple[Effect, Refusal]]:
        full = defaultdict[tuple[int | None, MemoryLimit], dict[str, Size]](dict)
        for pool, ranges in self._new_pools.items():
            used = {each: size for each in ranges if (size := _size_in(each.stored_in, each, sizes)) and size.keys}
            size = total((each.database, size) for each, size in used.items())
            if size.bytes_max > pool.limit.size and not self._fitted(pool, {*used}):
                full[pool.number, pool.limit][pool.region] = size
        for (number, limit), by_region in full.items():
            size, regions = max(by_region.values(), key=lambda each: each.bytes_max), tuple(sorted(by_region))
            excess = size.bytes_max - limit.size
            text = "evicted" + ", if they have a TTL" * limit.is_volatile
            cause = (
                f"{', '.join(regions)} would have {size} under {limit_text(number, limit)}, which evicts up to "
                f"{bytes_text(excess)}: raise {limit_path(number)}, or add --force"
            )
            step, evicted = (
                PlannedEffect("evict", text, regions, irreversible=True),
                Size(-(-excess * size.keys // size.bytes), excess),
            )
            yield _effect(step, f"keys above {limit_path(number)}", evicted), Refusal(cause, forceable=True)

    # -- likely mistakes

    def _patterns(self) -> dict[str, bool]:
        """The new prefixes that look like patterns, each with whether it gets a residency rule."""
        found = {
            client_key(prefix).decode(errors="replace"): False
            for prefix, home in self._change.homes.items()
            if home.region
        }
        for each in self._settings:
            if (prefix := _bucket_of(each.path)) and each.before is None:
                found[prefix] = found.get(prefix, False) or is_residency(each.path)
        return {prefix: restricts for prefix, restricts in found.items() if "*" in prefix}

    def _omissions(self) -> Iterator[Refusal]:
        paths = sorted(path for path in self._change.omitted if path.endswith((".regions", ".standby")))
        # Even if nothing is copied now, a region that joins later would receive the keys.
        if paths:
            yield Refusal(
                f"the new settings leave out {', '.join(paths)}, so restricted keys could reach other regions: if that "
                f"is intended, remove each rule by name, as in `{paths[0]}=`, or add --force",
                forceable=True,
            )


def _bucket_of(path: str) -> str:
    """The prefix that a setting applies to; empty unless it is a bucket's."""
    return path.removeprefix("buckets.").rpartition(".")[0] if path.startswith("buckets.") else ""


def _pools_of(keys: Range | None) -> list[_Pool]:
    if keys is None or not keys.limit.evicts:
        return []
    return [_Pool(region, keys.pool, keys.limit) for region in (keys.writers if keys.alias else keys.readers)]


def _uncounted(keys: Range, regions: Iterable[str]) -> Refusal:
    text = f"this hides any keys of {keys}, and {', '.join(regions)} did not count them: try again, or add --force"
    return Refusal(text, forceable=True)


def _size_in(regions: Collection[str], keys: Range, sizes: Sizes) -> Size | None:
    prefix = keys.stored_prefix
    return max((sizes[at, prefix] for at in regions if (at, prefix) in sizes), default=None if regions else Size())


def _total(ranges: Sequence[Range], sizes: Sizes) -> Size | None:
    known = [(each.database, size) for each in ranges if (size := _size_in(each.stored_in, each, sizes)) is not None]
    return total(known) if len(known) == len(ranges) else None


def _effect(step: PlannedEffect, subject: str, size: Size | None) -> Effect:
    keys, keys_max, used = (None, None, None) if size is None else (size.keys, size.keys + size.uncounted, size.bytes)
    irreversible = step.irreversible and size != Size()
    return Effect(step.kind, subject, step.text, step.regions, keys, keys_max, used, step.ends or None, irreversible)


def _name(root: bytes, ranges: Sequence[Range]) -> str:
    numbers = {each.database for each in ranges}
    others = {*range(DATABASES)} - numbers
    listed = ", ".join(map(str, sorted(others if len(others) < len(numbers) else numbers)))
    name = f"database{'s' * (len(numbers) > 1)} {listed}"
    if len(others) < len(numbers):
        name = "all databases" + f" but {listed}" * bool(others)
    if root:
        name = f"bucket {root.decode(errors='backslashreplace')}" + f" in {name}" * bool(others)
    return name + f" of {ranges[0].instance}" * ranges[0].is_regional
