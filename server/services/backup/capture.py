"""Takes one backup of a running region: one replica of each partition, at a common cut."""

import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import reduce
from typing import Final

from msgspec.structs import replace

from everwrite.errors import BackupError, EverwriteError, ServerError
from everwrite.server.common.settings.coverage import Coverage, scopes_in
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.services.backup.archiving import Discontinuity, LogCopier, count_keys
from everwrite.server.services.backup.erased import record_erasures
from everwrite.server.services.backup.flushes import merge_flushes
from everwrite.server.services.backup.messages import READ_BYTES_MAX, Layout, Position, ReadTable, Snapshot
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Backup, Part, Repository, Source, covering
from everwrite.server.services.backup.snapshots import Snapshots

__all__ = ["Capture", "Progress", "configured_coverage"]

PART_BYTES: Final = 8 << 20
ATTEMPTS: Final = 3
CLOCK_SKEW_SECONDS_MAX: Final = 60.0

# Gets what is being done, how much of it is done, and the total.
Progress = Callable[[str, int, int], object]


def configured_coverage(nodes: Nodes, layout: Layout, positions: dict[str, int]) -> Coverage:
    """What the cluster's settings say that a backup of a region holds. Raises an `EverwriteError`."""
    settings = nodes.settings()
    return Coverage(layout.region, tuple(layout.regions), (), scopes_in(settings), rules_in(settings), positions)


class Capture:
    """One backup. The caller holds the repository's lock.

    Args:
        bytes_per_second: The limit on reading from the nodes; 0 for none.
        full: Copy everything again, also what the repository has.

    Attributes:
        stored_bytes: What it has added to the repository.
    """

    def __init__(
        self, nodes: Nodes, repository: Repository, *, bytes_per_second: int, full: bool, progress: Progress
    ) -> None:
        self.stored_bytes = 0
        self._nodes, self._repository = nodes, repository
        self._bytes_per_second, self._full, self._progress = bytes_per_second, full, progress
        self._next_read_at = 0.0
        self._done = self._total = 0
        self._log = LogCopier(nodes, repository, self._count, self._pace)

    def run(self, on_cut: Callable[[Backup], object] = bool, earlier: Snapshots | None = None) -> Backup:
        """Take the backup. `on_cut` is called before the tables are copied, so that archiving can begin meanwhile.

        Its cut is that of the `earlier` snapshots, if their nodes still have the log since then.
        Raises an `EverwriteError`; the next attempt reuses what this one has stored.
        """
        if earlier is not None:
            with suppress(EverwriteError):
                return self._attempt(on_cut, earlier)
        for _ in range(ATTEMPTS - 1):
            try:
                return self._attempt(on_cut)
            except (BackupError, ServerError) as error:
                if not isinstance(error, Discontinuity) and not RefusalText.UNREADABLE_TABLE.occurs_in(error):
                    raise
        return self._attempt(on_cut)

    def _attempt(self, on_cut: Callable[[Backup], object], earlier: Snapshots | None = None) -> Backup:
        entries = self._repository.catalog(newest_of=self._nodes.layout().region).entries
        previous = {source.node: source for entry in entries for source in entry.backup.sources}
        # The tables of the latest backup's nodes are already stored.
        with closing(earlier or Snapshots(self._nodes, previous)) as opened:
            layout, snapshots = opened.layout, opened.by_node
            cut_ms = max(snapshot.clock_ms for snapshot in snapshots.values())
            # The cut names the backup, so regions that share a repository must never choose the same one.
            regions = sorted({*layout.regions, layout.region})
            cut_ms += (regions.index(layout.region) - cut_ms) % len(regions)
            sources = [self._source(node, snapshot, previous.get(node)) for node, snapshot in snapshots.items()]
            positions = [self._pass_cut(source, cut_ms) for source in sources]
            sources = [replace(each, log_end=at.log_end) for each, at in zip(sources, positions, strict=True)]
            starts = [self._first_missing(source) for source in sources]
            parts = [[*source.parts()] if self._full else self._missing_parts(source) for source in sources]
            self._done = 0
            self._total = sum(source.log_end for source in sources) - sum(starts)
            self._total += sum(part.size for missing in parts for part in missing)
            # The log comes first: the nodes do not keep it for us.
            sources = [self._copy_log(source, start) for source, start in zip(sources, starts, strict=True)]
            lagging = sorted({region for position in positions for region in position.missing})
            coverage = reduce(Coverage.meet, (each.coverage for each in (*opened.positions, *positions)))
            backup = Backup(
                layout.cluster, layout.region, layout.regions, layout.bits, cut_ms, lagging, sources,
                count_keys(sources, positions), merge_flushes(*(position.flushes for position in positions)),
                replace(coverage, lagging=tuple(lagging)),
            )  # fmt: skip
            on_cut(backup)
            for source, missing in zip(sources, parts, strict=True):
                for part in missing:
                    self._copy_part(source.node, snapshots[source.node].id, part)
        if any(self._missing_parts(each) or self._stored_end(each, each.log_end) < each.log_end for each in sources):
            raise BackupError(f"{self._repository.url}: objects were deleted during the backup; run it again")
        record_erasures(self._nodes, self._repository)
        self._repository.write_record(backup.record_name, backup)
        if not backup.is_unfilled:
            with suppress(EverwriteError):  # such as a full disk: the backup is good all the same
                self._nodes.fetch("POST", f"/v1/backup/completed?at_ms={cut_ms}", None)
        self._progress("backing up", self._total, self._total)
        return backup

    def _source(self, node: str, snapshot: Snapshot, previous: Source | None) -> Source:
        series = previous.series if previous is not None and previous.run == snapshot.run else snapshot.run
        if self._full:
            series = f"{snapshot.run}-{secrets.token_hex(4)}"
        return Source(
            node, snapshot.store_id, snapshot.run, series, snapshot.partitions, snapshot.identity, snapshot.manifest,
            snapshot.fingerprints, PART_BYTES, snapshot.log_start, snapshot.log_end, snapshot.log_end,
        )  # fmt: skip

    def _pass_cut(self, source: Source, cut_ms: int) -> Position:
        while (position := self._log.synchronize(source)).complete_ms < cut_ms:
            seconds = (cut_ms - position.complete_ms) / 1000
            if seconds > CLOCK_SKEW_SECONDS_MAX:
                raise BackupError(f"the clock of node {source.node} is {seconds:.0f} s behind the region's timestamps")
            time.sleep(seconds)
        return position

    def _stored_end(self, source: Source, limit: int) -> int:
        ranges = covering(self._repository.log_ranges(source.series), source.log_start, limit)
        return min(limit, max((each.end for each in ranges), default=source.log_start))

    def _first_missing(self, source: Source) -> int:
        # What follows the snapshot is always read, to find discontinuities.
        return self._stored_end(source, source.snapshot_end)

    def _missing_parts(self, source: Source) -> list[Part]:
        stored = self._repository.destination.sizes(f"tables/{source.store_id:012x}")
        return [part for part in source.parts() if stored.get(part.name) != self._repository.overhead_bytes + part.size]

    def _copy_log(self, source: Source, start: int) -> Source:
        self._log.copy(source, start, source.snapshot_end)
        return replace(source, gap=self._log.copy(source, source.snapshot_end, source.log_end))

    def _copy_part(self, node: str, snapshot: str, part: Part) -> None:
        data = bytearray()
        for offset in range(0, part.size, READ_BYTES_MAX):
            size = min(READ_BYTES_MAX, part.size - offset)
            data += self._nodes.read_table(
                node, ReadTable(snapshot, part.table, part.offset + offset, size, in_order=True)
            )
            self._pace(size)
        if len(data) != part.size:
            raise BackupError(f"node {node}: table {part.table} is truncated; `everwrite doctor` examines its store")
        self._count(self._repository.write(part.name, bytes(data)))

    def _count(self, size: int) -> None:
        self.stored_bytes += size

    def _pace(self, size: int) -> None:
        self._done += size
        self._progress("backing up", min(self._done, self._total), self._total)
        if self._bytes_per_second:
            now = time.monotonic()
            self._next_read_at = max(now, self._next_read_at + size / self._bytes_per_second)
            time.sleep(self._next_read_at - now)
