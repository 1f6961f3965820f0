"""A backup repository: checksummed and optionally encrypted objects, and the catalog of backups.

docs/internals/formats/repository.md has the format.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Annotated, Final, NamedTuple

import msgspec
import zstandard

from everwrite.errors import BackupError, CorruptionError, newer_format
from everwrite.server.commands.handlers.flush_history import Flush
from everwrite.server.common.placement.ring import PARTITIONS_MAX
from everwrite.server.common.settings.coverage import Coverage, Origins
from everwrite.server.services.backup.destinations import Destination
from everwrite.server.services.backup.encryption import OVERHEAD_BYTES, EncryptionKey, key_id_of
from everwrite.storage import manifest as manifests
from everwrite.util.checksum import checksum

__all__ = [
    "MARKER",
    "Archive",
    "Backup",
    "Catalog",
    "Entry",
    "LogRange",
    "Part",
    "Repository",
    "Source",
    "backup_id",
    "covering",
]


MARKER: Final = "REPOSITORY"
VERSION: Final = 1
ENCRYPTED_VERSION: Final = 2
_MAGIC: Final = b"EWRTBOBJ"
_HEADER: Final = struct.Struct("<8sII")
HEADER_BYTES: Final = _HEADER.size
_COMPLETE: Final = struct.Struct("<Q")
_ID: Final = r"(\d{8}T\d{6}\.\d{3}Z)"
_BACKUP_NAME: Final = re.compile(rf"backups/{_ID}|archive/{_ID}\.incomplete")
_LOG_NAME: Final = re.compile(r"log/([0-9a-f-]+)/([0-9a-f]{16})-([0-9a-f]{16})")

_Position = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
_UnixMs = Annotated[int, msgspec.Meta(ge=0, lt=1 << 47)]


class Part(NamedTuple):
    """The object that holds a piece of a table file."""

    name: str
    table: int
    offset: int
    size: int


class Source(msgspec.Struct, frozen=True):
    """What a backup has of one node: see `messages.Snapshot`. Only its `partitions` count.

    The log is in the objects of `series`. It ended at `snapshot_end` when the snapshot was taken, and is complete for
    the backup's cut at `log_end`.
    """

    node: str
    store_id: int
    run: str
    series: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f-]+\Z")]
    partitions: list[int]
    identity: bytes
    manifest: bytes
    fingerprints: dict[int, int]
    part_bytes: Annotated[int, msgspec.Meta(gt=0)]
    log_start: _Position
    snapshot_end: _Position
    log_end: _Position
    gap: str = ""

    def tables(self) -> manifests.Manifest:
        """The decoded manifest."""
        return manifests.decode(self.manifest, f"the manifest of node {self.node}")

    def parts(self) -> Iterator[Part]:
        """The pieces of all tables, in order. Tables are immutable, so backups of one store share them."""
        for table in self.tables().tables:
            stem = f"tables/{self.store_id:012x}/{table.number}-{table.size}-{self.fingerprints[table.number]:08x}"
            for offset in range(0, table.size, self.part_bytes):
                size = min(self.part_bytes, table.size - offset)
                yield Part(f"{stem}-{offset}-{size}", table.number, offset, size)


class Backup(msgspec.Struct, frozen=True):
    """A cluster's updates up to `cut_ms`. It may lack the latest ones of the `missing` regions.

    `keys` is as the nodes counted just after the cut, and `flushes` those that they remembered. Releases before
    0.5 record no `coverage`.
    """

    cluster: str
    region: str
    regions: list[str]
    bits: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS_MAX.bit_length())]
    cut_ms: _UnixMs
    missing: list[str]
    sources: list[Source]
    keys: int | None = None
    flushes: list[Flush] = []
    coverage: Coverage | None = None

    @property
    def id(self) -> str:
        """Its name in the repository."""
        return backup_id(self.cut_ms)

    @property
    def is_unfilled(self) -> bool:
        """Whether a source is known to have been bootstrapping."""
        return self.coverage is not None and self.coverage.unfilled

    @property
    def record_name(self) -> str:
        """The object that stores this record."""
        # Release 0.4 takes all of backups/ for complete. In archive/ it only prunes the record, before its data.
        return f"archive/{self.id}.incomplete" if self.is_unfilled else f"backups/{self.id}"


class Archive(msgspec.Struct, frozen=True):
    """How far the log after a backup is archived: complete up to `until_ms` at `log_ends`, one for each source.

    `positions` and `origins` are those of `Coverage` at the end. Tools and nodes before release 0.5 give none.
    """

    until_ms: _UnixMs
    log_ends: list[_Position]
    gaps: list[str]
    missing: list[str]
    keys: int | None = None
    flushes: list[Flush] = []
    positions: dict[str, int] | None = None
    origins: Origins | None = None

    @classmethod
    def of(cls, backup: Backup) -> Archive:
        """The log that a backup has by itself."""
        ends, gaps = [each.log_end for each in backup.sources], [each.gap for each in backup.sources]
        return cls(backup.cut_ms, ends, gaps, backup.missing, backup.keys, backup.flushes)


class Entry(NamedTuple):
    """A backup, which can be restored to any time from its cut to `archive.until_ms`."""

    backup: Backup
    archive: Archive


class Catalog(NamedTuple):
    """The backups, oldest first, and the error for each backup whose own record or archive record is damaged."""

    entries: list[Entry]
    damaged: dict[str, str]


class LogRange(NamedTuple):
    """The object that holds the frames between two positions of a series."""

    series: str
    start: int
    end: int

    @property
    def name(self) -> str:
        """The object's name."""
        return f"log/{self.series}/{self.start:016x}-{self.end:016x}"

    @classmethod
    def parse(cls, name: str) -> LogRange | None:
        """The inverse of `name`; None for any other name."""
        found = _LOG_NAME.fullmatch(name)
        return cls(found[1], int(found[2], 16), int(found[3], 16)) if found else None


class _Marker(msgspec.Struct):
    cluster: str


def backup_id(cut_ms: int) -> str:
    """The name of the backup with this cut. Names sort by time."""
    return f"{datetime.fromtimestamp(cut_ms // 1000, UTC):%Y%m%dT%H%M%S}.{cut_ms % 1000:03d}Z"


def covering(ranges: Iterable[LogRange], start: int, end: int) -> Iterator[LogRange]:
    """Ranges that cover the log from `start` without a hole, up to `end` or as far as they reach. They may overlap."""
    ahead = sorted(ranges, reverse=True)
    while start < end:
        best = None
        while ahead and ahead[-1].start <= start:
            candidate = ahead.pop()
            if candidate.end > (best.end if best else start):
                best = candidate
        if best is None:
            return
        yield best
        start = best.end


class Repository:
    """The backups at a destination. Methods raise `BackupError`, `CorruptionError` and `FormatError`.

    With a `key` all objects are encrypted, and without one none is. An object is `overhead_bytes` plus its payload.
    """

    def __init__(self, destination: Destination, key: EncryptionKey | None = None) -> None:
        self.destination = destination
        self.url = destination.url
        self.overhead_bytes = HEADER_BYTES + (OVERHEAD_BYTES if key else 0)
        self._key = key

    def prepare(self, cluster: str) -> None:
        """Create the repository in an empty destination, or check that it belongs to `cluster`."""
        if not self.check(cluster):
            self.write_record(MARKER, _Marker(cluster))

    def check(self, cluster: str) -> bool:
        """Whether the repository exists. Raises unless the destination is empty or has the backups of `cluster`."""
        marker = self.read_record(MARKER, _Marker)
        if marker is not None and marker.cluster != cluster:
            raise BackupError(f"{self.url}: holds backups of cluster {marker.cluster!r}, not of {cluster!r}")
        if marker is None and self.destination.top_level() - {MARKER}:
            raise BackupError(f"{self.url}: is not empty, and is not a backup repository; name a new location")
        return marker is not None

    def catalog(self, newest_of: str | None = None) -> Catalog:
        """The completed backups; with `newest_of`, only the latest one of that region."""
        if self.read_record(MARKER, _Marker) is None:
            raise BackupError(f"{self.url}: there is no backup repository here; `everwrite backup --node` makes one")
        catalog = Catalog([], {})
        archived = self.destination.sizes("archive")
        records = filter(None, map(_BACKUP_NAME.fullmatch, [*archived, *self.destination.sizes("backups")]))
        for name, record in sorted(((each[1] or each[2], each[0]) for each in records), reverse=True):
            backup = archive = None
            try:
                backup = self._read_backup(record)
                if backup is not None and f"archive/{name}" in archived:
                    archive = self._read_archive(f"archive/{name}", backup)
            except CorruptionError as error:
                catalog.damaged[name] = str(error)
            if backup is not None and newest_of in (None, backup.region):
                catalog.entries.insert(0, Entry(backup, archive or Archive.of(backup)))
            if newest_of is not None and (catalog.entries or catalog.damaged):
                break
        return catalog

    def _read_backup(self, name: str) -> Backup | None:
        if (backup := self.read_record(name, Backup)) is None:
            return None
        if {each for source in backup.sources for each in source.partitions} != set(range(1 << backup.bits)):
            raise self._damaged(name, "has sources that do not match its partitions")
        if any(
            table.number not in source.fingerprints for source in backup.sources for table in source.tables().tables
        ):
            raise self._damaged(name, "lacks the fingerprint of a table")
        try:
            if backup.coverage is not None:
                backup.coverage.gaps()
        except (ValueError, OverflowError) as error:
            raise self._damaged(name, f"has a malformed coverage: {error}") from None
        return backup

    def _read_archive(self, name: str, backup: Backup) -> Archive | None:
        archive = self.read_record(name, Archive)
        if archive is not None and not len(archive.log_ends) == len(archive.gaps) == len(backup.sources):
            raise self._damaged(name, "does not match the sources of its backup")
        return archive

    def write(self, name: str, payload: bytes) -> int:
        """Store an object, and return its stored size."""
        version, payload = (ENCRYPTED_VERSION, self._key.encrypt(name, payload)) if self._key else (VERSION, payload)
        self.destination.put(name, _HEADER.pack(_MAGIC, version, _checksum(name, version, payload)) + payload)
        return _HEADER.size + len(payload)

    def fetch(self, name: str) -> bytes:
        """An object that must exist, as it is stored."""
        if (data := self.destination.get(name)) is None:
            raise self._damaged(name, "is missing")
        return data

    def read(self, name: str) -> bytes:
        """The payload of an object that must exist."""
        return self._payload(name, self.fetch(name))

    def write_record(self, name: str, record: msgspec.Struct) -> None:
        """Store a struct."""
        self.write(name, msgspec.msgpack.encode(record))

    def read_record[T](self, name: str, kind: type[T]) -> T | None:
        """A stored struct, or None if it does not exist."""
        data = self.destination.get(name)
        try:
            return None if data is None else msgspec.msgpack.decode(self._payload(name, data), type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._damaged(name, f"cannot be decoded: {error}") from None

    def log_ranges(self, series: str) -> list[LogRange]:
        """The stored ranges of a series."""
        return list(filter(None, map(LogRange.parse, self.destination.sizes(f"log/{series}"))))

    def write_log(self, where: LogRange, frames: bytes, complete_ms: int) -> int:
        """Store a run of frames, and return its stored size. `complete_ms`: as of `where.end`; 0 if unknown."""
        return self.write(where.name, _COMPLETE.pack(complete_ms) + zstandard.compress(frames, 1))

    def decode_log(self, where: LogRange, stored: bytes) -> tuple[bytes, int]:
        """The inverse of `write_log`, given the result of `fetch`."""
        payload = self._payload(where.name, stored)
        try:
            return zstandard.decompress(payload[_COMPLETE.size :]), _COMPLETE.unpack_from(payload)[0]
        except zstandard.ZstdError as error:
            raise self._damaged(where.name, f"cannot be decompressed: {error}") from None

    def _payload(self, name: str, data: bytes) -> bytes:
        if len(data) < _HEADER.size or not data.startswith(_MAGIC):
            raise self._damaged(name, "is truncated, or is not part of a backup")
        _, version, expected = _HEADER.unpack_from(data)
        payload = data[_HEADER.size :]
        if _checksum(name, version, payload) != expected:
            raise self._damaged(name, "does not match its checksum")
        if version not in (VERSION, ENCRYPTED_VERSION):
            raise newer_format(f"{self.url}/{name}", f"format version {version}")
        self._check_key(name, key_id_of(payload) if version == ENCRYPTED_VERSION else None)
        if (plain := self._key.decrypt(name, payload) if self._key else payload) is None:
            raise self._damaged(name, "fails authentication: it was changed after it was encrypted")
        return plain

    def _check_key(self, name: str, needed: str | None) -> None:
        if needed == (given := self._key.id if self._key else None):
            return
        # Every command reads the marker first, so a wrong key is never mistaken for damage.
        if name != MARKER:
            raise self._damaged(name, "does not match the encryption of its repository")
        if needed is None:
            raise BackupError(
                f"{self.url}: is not encrypted; leave out --key-file, or name a new location for encrypted backups"
            )
        if given is None:
            raise BackupError(f"{self.url}: is encrypted; give its key with --key-file")
        raise BackupError(f"{self.url}: is encrypted with another key: it needs key {needed}, and got key {given}")

    def _damaged(self, name: str, problem: str) -> CorruptionError:
        return CorruptionError(f"{self.url}/{name}: {problem}", path=f"{self.url}/{name}")


def _checksum(name: str, version: int, payload: bytes) -> int:
    return checksum(payload, checksum(_MAGIC + struct.pack("<I", version) + name.encode()))
