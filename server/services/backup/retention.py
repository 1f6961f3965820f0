"""Deletes old backups, and the objects that no remaining backup needs."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from everwrite.errors import BackupError
from everwrite.server.common.settings.coverage import Coverage, held_by, name_gaps
from everwrite.server.services.backup.destinations import Destination
from everwrite.server.services.backup.locks import Lock
from everwrite.server.services.backup.repository import Entry, LogRange, Repository
from everwrite.server.services.backup.selection import coverages

__all__ = ["Retention", "prune"]


class Retention(NamedTuple):
    """Keep the `newest` backups of every key, and every restorable moment of the `seconds` before the latest one."""

    newest: int = 1
    seconds: int = 0

    def kept(self, entries: Sequence[Entry], warn: Callable[[str], object] = bool) -> list[Entry]:
        """The entries to keep. A backup goes only if later ones cover it; `warn` is told of one that is overdue.

        Empty backups never displace the last one with keys.
        """
        kept: list[tuple[Entry, Coverage]] = []
        for entry, coverage in reversed([*zip(entries, coverages(entries), strict=True)]):
            is_recent = self.seconds and entry.archive.until_ms >= entries[-1].backup.cut_ms - self.seconds * 1000
            if len(kept) < max(1, self.newest) or is_recent:
                kept.append((entry, coverage))
                continue
            later, own = [each for _, each in kept], coverage.keys & coverage.held
            unique = own - held_by(_successors(entry, coverage, kept))
            if unique or self._is_among_newest(coverage, later):
                kept.append((entry, coverage))
                is_overdue = sum(each.region == coverage.region for each in later) >= self.newest
                if not _has_member(entries[-1], coverage.region):
                    reason = f"its region {coverage.region} has left the cluster"
                elif is_overdue and not later[0].unfilled and (lacking := _uncovered(coverage, later)):
                    reason = f"later backups lack {lacking}"
                else:
                    continue
                warn(f"backup {entry.backup.id} is kept, because {reason}; `everwrite backups delete` removes it")
        return [entry for entry, _ in reversed(kept)]

    def _is_among_newest(self, coverage: Coverage, later: Sequence[Coverage]) -> bool:
        """Whether fewer than `newest` of the later backups hold one of a backup's keys."""
        groups = {0: coverage.keys & coverage.held}  # by the number of later copies
        for each in later:
            before, groups = groups, {}
            for copies, keys in before.items():
                for count, part in ((copies, keys - each.held), (copies + 1, keys & each.held)):
                    if part and count < self.newest:
                        groups[count] = groups.get(count, part) | part
        return bool(groups)


def _successors(entry: Entry, coverage: Coverage, later: Sequence[tuple[Entry, Coverage]]) -> Iterator[Coverage]:
    """The later backups that can replace an entry, each for the keys that it holds."""
    lost = tuple({region for _, its in later for region in its.behind(coverage)})
    for each, its in later:
        # A backup that did not lag still lacks the writes that were archived after its end.
        compared = replace(its, lagging=lost) if each.archive.until_ms < entry.archive.until_ms else its
        # After a forced expulsion, the other regions hold ranges whose keys they never received.
        knows_region = _has_member(each, coverage.region)
        if knows_region and not compared.behind(coverage) and (_has_keys(each) or not _has_keys(entry)):
            yield its


def _has_member(entry: Entry, region: str) -> bool:
    return region in (entry.backup.region, *entry.backup.regions)


def _has_keys(entry: Entry) -> bool:
    return entry.backup.keys != 0 or bool(entry.archive.keys)


def _uncovered(coverage: Coverage, later: Sequence[Coverage]) -> str:
    """What the newest backup of each region lacks of an earlier one."""
    latest = {each.region: each for each in reversed(later)}.values()
    if gaps := coverage.gaps(coverage.held - held_by(latest)):
        return f"keys of {name_gaps(gaps)}"
    regions = sorted({region for each in latest for region in each.behind(coverage)})
    return f"writes of {', '.join(regions)}" if regions else ""


def prune(repository: Repository, lock: Lock, keep: Callable[[list[Entry]], list[Entry]]) -> list[str]:
    """Delete the backups that `keep` leaves out of the catalog, and return their ids.

    The backups of another region stay while its writer is running. Raises `BackupError`, before it deletes anything, if
    a writer may share this one's objects, or if the catalog is damaged.
    """
    with lock.exclusive() as busy:
        if busy & {"", lock.region}:
            raise BackupError(f"{repository.url}: another backup is running, or was killed in the last minutes")
        entries, damaged = repository.catalog()
        if damaged:
            raise BackupError(f"{min(damaged.values())}; delete that object to resume the retention")
        kept = {entry.backup.id for entry in keep(entries)}
        idle = [entry for entry in entries if entry.backup.region not in busy]
        expired = sorted({entry.backup.id for entry in idle} - kept)
        # The records go first, so that an interruption leaves no backup without its data.
        for name in expired:
            repository.destination.delete(f"backups/{name}")
        remaining = [entry for entry in entries if entry.backup.id not in expired]
        # An object that no record names may belong to the unfinished backup of another region.
        _sweep(repository.destination, remaining, _prefixes(idle) if busy else ("",))
    return expired


def _prefixes(entries: Sequence[Entry]) -> tuple[str, ...]:
    found = {f"archive/{entry.backup.id}" for entry in entries}
    for source in (source for entry in entries for source in entry.backup.sources):
        found |= {f"tables/{source.store_id:012x}/", f"log/{source.series}/"}
    return tuple(found)


def _sweep(destination: Destination, kept: Sequence[Entry], prefixes: tuple[str, ...]) -> None:
    sources = [source for entry in kept for source in entry.backup.sources]
    needed = {part.name for source in sources for part in source.parts()}
    needed |= {name for backup, _ in kept for name in (backup.record_name, f"archive/{backup.id}")}
    starts: dict[str, int] = {}
    for source in sources:
        starts[source.series] = min(source.log_start, starts.get(source.series, source.log_start))
    for folder in ("archive", "tables", "log"):  # the records of incomplete backups go before their data
        for name in destination.sizes(folder).keys() - needed:
            log = LogRange.parse(name)
            # A temporary file may belong to this process's archiver.
            writing = "/." in name and (folder == "archive" or name.split("/")[1] in starts)
            if (
                name.startswith(prefixes)
                and not writing
                and (log is None or log.end <= starts.get(log.series, log.end))
            ):
                destination.delete(name)
