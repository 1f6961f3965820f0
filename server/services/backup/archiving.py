"""Copies the logs of a backup's nodes to the repository, from their checkpoints on."""

import math
from collections.abc import Callable
from functools import reduce
from typing import Final

from everwrite.errors import BackupError, ServerError
from everwrite.server.common.settings.coverage import Coverage
from everwrite.server.services.backup.erased import record_erasures
from everwrite.server.services.backup.flushes import merge_flushes
from everwrite.server.services.backup.messages import READ_BYTES_MAX, Position, ReadLog
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Archive, Backup, LogRange, Repository, Source

__all__ = ["Discontinuity", "LogCopier", "count_keys"]

OBJECT_BYTES: Final = 8 << 20


class Discontinuity(BackupError):
    """A node's log no longer tells every update of its partitions, so only a new backup can go on from here."""


def count_keys(sources: list[Source], positions: list[Position]) -> int:
    """The keys of a region. An estimate where only some of a node's partitions count."""
    pairs = zip(sources, positions, strict=True)
    return math.ceil(sum(at.keys * len(source.partitions) / len(at.partitions) for source, at in pairs))


class LogCopier:
    """Archives the logs. `stored` is called with the size of each new object, and `pace` with that of each read."""

    def __init__(
        self,
        nodes: Nodes,
        repository: Repository,
        stored: Callable[[int], object] = bool,
        pace: Callable[[int], object] = bool,
    ) -> None:
        self._nodes, self._repository, self._stored, self._pace = nodes, repository, stored, pace
        self._erasures: set[bytes] = set()
        self._runs: dict[str, str] = {}  # by series, the later run of its node that continues it

    def advance(self, backup: Backup, archive: Archive) -> Archive:
        """Copy what the nodes have logged since `archive`. Raises `Discontinuity`, and other errors that may pass."""
        positions = [self.synchronize(source, resumes=True) for source in backup.sources]
        if erasures := {each for position in positions for each in position.erasures} - self._erasures:
            record_erasures(self._nodes, self._repository)
            self._erasures |= erasures
        coverage = reduce(Coverage.meet, (each.coverage for each in positions))
        if backup.coverage and coverage.held != backup.coverage.held:
            raise Discontinuity(f"region {backup.region} has gained or lost keys, by a bootstrap or a residency rule")
        gaps = [
            self.copy(source, start, position.log_end, gap, 0 if position.missing else position.complete_ms)
            for source, position, start, gap in zip(
                backup.sources, positions, archive.log_ends, archive.gaps, strict=True
            )
        ]
        return Archive(
            max(archive.until_ms, min(position.complete_ms for position in positions)),
            [position.log_end for position in positions],
            gaps,
            sorted({region for position in positions for region in position.missing}),
            count_keys(backup.sources, positions),
            merge_flushes(archive.flushes, *(position.flushes for position in positions)),
            coverage.positions,
            coverage.origins,
        )

    def synchronize(self, source: Source, *, resumes: bool = False) -> Position:
        """How far a source's log is complete. Raises `Discontinuity`, after a restart unless it `resumes` the log."""
        position = self._nodes.synchronize(source.node)
        if position.run != self._runs.get(source.series, source.run):
            if not (resumes and self._is_continued(source, position.run)):
                raise Discontinuity(f"node {source.node} has restarted")
            self._runs[source.series] = position.run
        if not {*source.partitions} <= {*position.partitions}:
            raise Discontinuity(f"partitions have moved away from node {source.node}")
        return position

    def _is_continued(self, source: Source, run: str) -> bool:
        """Whether a restarted node still has the last archived frames at their positions, and so the log before."""
        last = max(self._repository.log_ranges(source.series), key=lambda each: each.end, default=None)
        if last is None or last.end < source.snapshot_end:
            return False
        position, frames = last.start, b""
        while position < last.end:
            try:
                piece = self._nodes.read_log(source.node, ReadLog(run, position, last.end, READ_BYTES_MAX))
            except ServerError:
                return False  # a log that was rolled back has no frame there
            if piece is None:
                return False
            position, frames = piece.end, frames + piece.frames
        return bool(frames) and frames == self._repository.decode_log(last, self._repository.fetch(last.name))[0]

    def copy(self, source: Source, start: int, end: int, gap: str = "", complete_ms: int = 0) -> str:
        """Copy a range that lies on one side of the snapshot's end, and return the next `gap`."""
        position, run = start, self._runs.get(source.series, source.run)
        frames = bytearray()
        while position < end:
            piece = self._nodes.read_log(source.node, ReadLog(run, position, end, READ_BYTES_MAX, gap))
            if piece is None:
                raise Discontinuity(
                    f"node {source.node} has truncated its log before it was copied; raise log_keep_bytes"
                )
            if start >= source.snapshot_end and (piece.resynced or {*piece.unfilled} & {*source.partitions}):
                raise Discontinuity(f"node {source.node} has caught up by a resync, which its log does not record")
            frames += piece.frames
            position, gap = piece.end, piece.gap
            self._pace(len(piece.frames))
            if position >= end or len(frames) >= OBJECT_BYTES:
                where = LogRange(source.series, start, position)
                self._stored(self._repository.write_log(where, bytes(frames), complete_ms if position >= end else 0))
                start, frames = position, bytearray()
        return gap
