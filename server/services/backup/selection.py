"""Compares the coverage of backups: which of them a restore should use, and whether they hold the whole cluster."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.settings.coverage import Coverage, Gap, filter_of

if TYPE_CHECKING:
    from everwrite.server.services.backup.key_writer import Scope
    from everwrite.server.services.backup.repository import Entry

__all__ = ["Restorable", "ahead_of", "coverages", "latest_of_regions", "much_newer", "restorable", "suitable"]

# Regions on one schedule finish their backups at somewhat different times.
MUCH_NEWER_MS: Final = 3_600_000


class Restorable(NamedTuple):
    """The newest `backups` that together hold the cluster, except for the `gaps` and the `lagging` regions' writes."""

    backups: list[Entry]
    gaps: list[Gap]
    lagging: list[str]


def coverages(entries: Sequence[Entry]) -> list[Coverage]:
    """The coverage of each entry, at the end of its archive.

    Releases before 0.5 record none. Their backups are assumed to follow the rules of the nearest one that does.
    """
    recorded, found = {each.cut_ms: each.coverage for each, _ in entries if each.coverage}, []
    for backup, archive in entries:
        if (coverage := backup.coverage) is None:
            nearest = min(((abs(cut_ms - backup.cut_ms), cut_ms) for cut_ms in recorded), default=None)
            model = recorded[nearest[1]] if nearest else Coverage(backup.region, tuple(backup.regions))
            positions = {each: backup.cut_ms for each in backup.regions if each not in backup.missing}
            coverage = replace(model, region=backup.region, positions=positions, origins=None, unfilled=False)
        if archive.positions is not None:
            coverage = replace(coverage, positions=coverage.positions | archive.positions, origins=archive.origins)
        elif archive.until_ms > backup.cut_ms:
            reached = {each: archive.until_ms for each in backup.regions if each not in archive.missing}
            coverage = replace(coverage, positions=coverage.positions | reached, origins=None)
        found.append(replace(coverage.until(archive.until_ms), lagging=tuple(archive.missing)))
    return found


def latest_of_regions(entries: Sequence[Entry]) -> list[Entry]:
    """Of each region, the entry that reaches the latest time."""
    return [*{each.backup.region: each for each in sorted(entries, key=lambda each: each.archive.until_ms)}.values()]


def suitable(entries: Sequence[Entry], scope: Scope, target: str, at_ms: int | None) -> list[Entry]:
    """The entries from which a restore through the region `target` chooses by time.

    It leaves out incomplete backups, and those of a region if another region's fit the scope strictly better.
    """
    pairs = [
        (entry, coverage)
        for entry, coverage in zip(entries, coverages(entries), strict=True)
        if not coverage.unfilled and (at_ms is None or entry.backup.cut_ms <= at_ms <= entry.archive.until_ms)
    ]
    if not pairs:
        return [*entries]
    newest = pairs[-1][1]
    keys = _keys_within(scope, newest)
    barred = keys & excluded(newest.residency, target) if target in newest.regions else NO_KEYS
    latest = {coverage.region: coverage for _, coverage in pairs}
    # A restore fails if the backup has keys that its target may not store.
    misfits = {region: (keys - barred - each.held) | (barred & each.held) for region, each in latest.items()}
    worse = {region for region, own in misfits.items() if any(own - it and not it - own for it in misfits.values())}
    return [entry for entry, coverage in pairs if coverage.region not in worse]


def _keys_within(scope: Scope, coverage: Coverage) -> KeyFilter:
    return filter_of(coverage.ranges_of(scope.region, scope.databases, scope.prefix), coverage.rules.prefixes)


def much_newer(entries: Sequence[Entry], chosen: Entry, scope: Scope, wanted_ms: float) -> Entry | None:
    """A backup that gets much closer to the wanted time than the `chosen` one, for some of the keys to restore."""
    found = coverages(entries)
    own = found[entries.index(chosen)]
    keys = _keys_within(scope, own) & own.held
    newer = [
        entry
        for entry, coverage in zip(entries, found, strict=True)
        if entry.backup.cut_ms < wanted_ms
        and min(entry.archive.until_ms, wanted_ms) > chosen.archive.until_ms + MUCH_NEWER_MS
        and keys & coverage.held
    ]
    return max(newer, key=lambda each: each.archive.until_ms, default=None)


def ahead_of(entries: Sequence[Entry], chosen: Entry, at_ms: int) -> tuple[Entry, list[str]] | None:
    """The newest backup that has writes up to `at_ms` which the `chosen` one lacks, with their regions."""
    if chosen.backup.coverage is None:
        return None
    found = coverages(entries)
    own = found[entries.index(chosen)]
    for entry, coverage in reversed([*zip(entries, found, strict=True)]):
        regions = own.behind(coverage.until(at_ms))
        if regions and entry.backup.cut_ms <= at_ms and not coverage.unfilled:
            return entry, regions
    return None


def restorable(entries: Sequence[Entry]) -> Restorable | None:
    """What the backups hold of the cluster as the newest of them knew it. None if none records its coverage."""
    if not any(each.backup.coverage for each in entries):
        return None
    pairs = sorted(zip(entries, coverages(entries), strict=True), key=lambda pair: pair[0].archive.until_ms)
    newest, needed, lagging = pairs[-1][1], [], set[str]()
    lacking = newest.keys
    for entry, coverage in reversed(pairs):
        if lacking and lacking & coverage.held:
            needed.append(entry)
            lagging.update(coverage.lagging)
            lacking -= coverage.held
    return Restorable(needed, newest.gaps(lacking), sorted(lagging))
