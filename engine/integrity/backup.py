"""Backups: a whole copy of a store's moment in a directory of its own, and the way back.

docs/internals/formats/backup.md has the layout. A backup is itself a store that was never opened: what is
begun from it, restored or opened as it stands, is a new origin, because the store that it is of
goes on with the old one.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import msgpack

from everwrite.bindings.frozen import FrozenStore
from everwrite.errors import BackupError, CorruptionError, StorageError
from everwrite.fs.copying import checksum_file, copy_file
from everwrite.fs.files import Files, PosixFiles
from everwrite.integrity.inspection import check_table, place, table_name
from everwrite.integrity.newer_files import refuse_newer_files
from everwrite.integrity.node_state import JOURNAL_DIRECTORIES, node_files
from everwrite.integrity.report import Damage
from everwrite.replica.identity import Identity, decode_identity, encode_identity
from everwrite.replica.options import path_of
from everwrite.replica.store import Store
from everwrite.storage import manifest as manifests
from everwrite.util.framed_file import HEADER_BYTES, framed, unframed
from everwrite.wal.recovery import open_log

__all__ = [
    "MARKER",
    "BackupInfo",
    "assemble_store",
    "back_up",
    "checkpoint_position",
    "copy_node_state",
    "decode_marker",
    "encode_marker",
    "restore",
]

MARKER = "BACKUP"
_MAGIC = b"EWRTBKUP"
_VERSION = 1
_PLACE = "backup"
_FOLDERS = ("tables", "wal")
_ALL_FOLDERS = (*_FOLDERS, *JOURNAL_DIRECTORIES)

Progress = Callable[[int, int], object]


@dataclass(frozen=True)
class BackupInfo:
    """What the file BACKUP says: `moment_ms` (Unix ms) and `origin` of the store that it is of, and its files.

    `files`: name (relative, with `/`) -> (size in bytes, CRC-32C).
    """

    moment_ms: int
    origin: int
    files: dict[str, tuple[int, int]]

    @property
    def bytes(self) -> int:
        """The size of all files."""
        return sum(size for size, _ in self.files.values())


def encode_marker(info: BackupInfo) -> bytes:
    """Magic, version, checksum, then a msgpack array."""
    names = [[name, size, crc] for name, (size, crc) in sorted(info.files.items())]
    return framed(_MAGIC, _VERSION, msgpack.packb([info.moment_ms, info.origin, names]))


def decode_marker(data: bytes, path: str) -> BackupInfo:
    """Raises CorruptionError or FormatError, naming `path`."""
    payload = unframed(data, _MAGIC, _VERSION, path, "a backup's marker", "use another backup")
    try:
        moment_ms, origin, names = msgpack.unpackb(payload)
        files = {name: (size, crc) for name, size, crc in names}
        numbers = [moment_ms, origin, *chain.from_iterable(files.values())]
        valid = all(type(each) is int and each >= 0 for each in numbers) and all(type(each) is str for each in files)
    except ValueError, TypeError:
        valid = False
    if not valid:
        raise CorruptionError(f"{path}: cannot be decoded: use another backup", path=path, offset=HEADER_BYTES)
    for name in files:
        if {"", ".."} & set(name.split("/")):
            raise CorruptionError(f"{path}: lists the file {name!r}, which is outside the backup", path=path)
    return BackupInfo(moment_ms, origin, files)


class _Meter:
    """Adds up bytes and tells them to the caller's `progress`."""

    def __init__(self, progress: Progress | None) -> None:
        self.progress = progress
        self.total = 0
        self.done = 0

    def __call__(self, count: int) -> None:
        self.done += count
        if self.progress is not None:
            self.progress(self.done, self.total)


def _is_leftover(files: Files, path: str, name: str) -> bool:
    if name not in _ALL_FOLDERS:
        return False
    return all(_is_leftover(files, path, f"{name}/{each}") for each in files.listdir(place(path, name)))


def _prepare_target(files: Files, path: str) -> None:
    if isinstance(files, PosixFiles) and Path(path).exists() and not Path(path).is_dir():
        raise BackupError(f"{path}: exists, and is not a directory; name a new directory")
    held = files.listdir(path) if files.exists(path) else []
    # Empty folders may be what an attempt that failed could not take back.
    if not all(_is_leftover(files, path, name) for name in held):
        raise BackupError(f"{path}: exists, and is not empty; name a new directory")
    for folder in _FOLDERS:
        files.mkdir(place(path, folder))


def _discard(files: Files, path: str) -> None:
    """Remove what an attempt left behind, as far as that works: the error that ended it is the one to report."""
    for folder in (*(place(path, name) for name in _ALL_FOLDERS), path):
        with suppress(OSError):
            for name in files.listdir(folder):
                if place(folder, name) not in (place(path, each) for each in _ALL_FOLDERS):
                    files.remove(place(folder, name))
            if isinstance(files, PosixFiles):
                Path(folder).rmdir()


def _sync(files: Files, path: str) -> None:
    for folder in (*(place(path, name) for name in _ALL_FOLDERS), path):
        if files.exists(folder):
            files.sync_folder(folder)


def _make_folders(files: Files, path: str, names: Iterable[str]) -> None:
    for folder in sorted({name.rpartition("/")[0] for name in names} - {"", *_FOLDERS}):
        files.mkdir(place(path, folder))


def copy_node_state(files: Files, source: str, target: str) -> dict[str, tuple[int, int]]:
    """Copy and check the files that a node keeps beside its store. Returns the size and CRC-32C of each, by name."""
    with node_files(files, source) as names:
        _make_folders(files, target, names)
        copied = {name: copy_file(files, place(source, name), place(target, name)) for name in names}
    for name, expected in copied.items():
        _check_copy(files, place(source, name), place(target, name), expected, _Meter(None))
    if copied:
        _sync(files, target)
    return copied


def _check_copy(files: Files, source: str, target: str, expected: tuple[int, int], meter: _Meter) -> None:
    found = checksum_file(files, target, meter)
    if found != expected:
        raise StorageError(
            f"{target}: reads differently than what was written (size and CRC-32C {found}, not {expected}), "
            f"copied from {source}: the disk or the memory is failing"
        )


def back_up(store: Store, path: str | os.PathLike[str], progress: Progress | None = None) -> BackupInfo:
    """Write a backup of `store` to the folder `path`; see `Database.backup`."""
    files: Files = store.files
    target = path_of(path)
    frozen = FrozenStore.for_backup(store)
    try:
        _prepare_target(files, target)
        try:
            return _write_backup(files, frozen, target, _Meter(progress))
        except BaseException:
            _discard(files, target)
            raise
    finally:
        frozen.let_go()


def _write_backup(files: Files, frozen: FrozenStore, target: str, meter: _Meter) -> BackupInfo:
    held: manifests.Manifest = frozen.manifest
    number = held.next_number
    fresh = frozen.write_memory(place(target, "tables", table_name(number)), number)
    names = [f"tables/{table_name(table.number)}" for table in held.tables]
    meter.total = 2 * sum(table.size for table in held.tables)
    written: dict[str, tuple[int, int]] = {}
    for name in names:
        source = place(frozen.path, name)
        written[name] = copy_file(files, source, place(target, name), meter)
    for name, expected in written.items():
        _check_copy(files, place(frozen.path, name), place(target, name), expected, meter)
    tables = ((fresh,) if fresh is not None else ()) + held.tables
    for table in tables:
        name = f"tables/{table_name(table.number)}"
        _refuse_damage(frozen.path, name, check_table(files, place(target, name), table))
        if name not in written:
            written[name] = checksum_file(files, place(target, name))
    manifest = held._replace(tables=tables, next_number=number + 1, checkpoint=frozen.checkpoint)
    assemble_store(files, target, frozen.identity, manifest)
    for name in (
        "IDENTITY",
        "tables/manifest",
        *(f"wal/{each}" for each in files.listdir(place(target, "wal"))),
    ):
        written[name] = checksum_file(files, place(target, name))
    written |= copy_node_state(files, frozen.path, target)
    info = BackupInfo(frozen.wall_ms(), frozen.origin, written)
    _sync(files, target)
    files.replace_file(place(target, MARKER), encode_marker(info))
    return info


def checkpoint_position(manifest: manifests.Manifest) -> int:
    """The log position up to which the tables of `manifest` hold everything."""
    position: int = manifest.checkpoint_fields().get("position", 0)
    return position


def assemble_store(files: Files, target: str, identity: Identity, manifest: manifests.Manifest) -> None:
    """Make a store of the directory `target`, which has the tables of `manifest`. It opens as a new origin."""
    position = clock = 0
    if checkpoint := manifest.checkpoint_fields():
        position, clock = checkpoint["position"], checkpoint["clock"]
        # A backup has no log: streams from it begin here.
        checkpoint["index"] = [[position, checkpoint["applied"]]]
        manifest = manifest._replace(checkpoint=msgpack.packb(checkpoint))
    manifests.save(files, place(target, "tables", "manifest"), manifest)
    log_end = _begin_log(files, place(target, "wal"), identity.log_id, position)
    identity = identity._replace(clean=True, log_end=log_end, clock=clock, clock_bound_ms=0, place=_PLACE)
    files.replace_file(place(target, "IDENTITY"), encode_identity(identity))


def _begin_log(files: Files, folder: str, log_id: int, position: int) -> int:
    """A log without frames that goes on from `position`. Returns where it ends."""
    opened = open_log(files, folder, log_id, replay_from=position, fresh=True)
    opened.reader.close()
    opened.writer.close()
    return opened.writer.end


def _refuse_damage(source: str, name: str, damages: list[Damage]) -> None:
    for damage in damages:
        path = place(source, name)
        if damage.offset is None:
            raise StorageError(f"{path}, or its copy, can't be read: {damage.fault}; nothing was backed up")
        raise CorruptionError(
            f"{path}: damaged at byte offset {damage.offset}: {damage.fault}; nothing was backed up: "
            "`everwrite doctor` says what is lost, and can salvage the rest",
            path=path,
            offset=damage.offset or 0,
        )


def restore(
    backup: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    progress: Progress | None = None,
    files: Files | None = None,
) -> BackupInfo:
    """Make a store in the folder `path`, which must not be there, from the backup in the folder `backup`.

    The backup stays as it is. When the restored store is opened, it begins as a new origin: it can be synced with
    the one that the backup is of, which may have gone on. `progress` is called with bytes done and bytes in all.

    Raises BackupError when `path` is there already or `backup` isn't a backup, CorruptionError naming file and offset
    when it is damaged, FormatError when a newer release wrote it, StorageError.
    """
    files = PosixFiles() if files is None else files
    source, target = path_of(backup), path_of(path)
    info = read_marker(files, source)
    refuse_newer_files(files, source)
    decode_identity(bytes(files.read_file(place(source, "IDENTITY"))), place(source, "IDENTITY"))
    manifests.load(files, place(source, "tables", "manifest"))
    _prepare_target(files, target)
    meter = _Meter(progress)
    meter.total = 2 * info.bytes
    try:
        _make_folders(files, target, info.files)
        # IDENTITY last: before it is there, nothing takes the folder for a store.
        for name in sorted(info.files, key=lambda name: (name == "IDENTITY", name)):
            found = copy_file(files, place(source, name), place(target, name), meter)
            if found != info.files[name]:
                raise CorruptionError(
                    f"{place(source, name)}: isn't what was backed up (size and CRC-32C {found}, not "
                    f"{info.files[name]}); nothing was restored: use another backup, or `everwrite doctor --salvage`",
                    path=place(source, name),
                )
        for name, expected in info.files.items():
            _check_copy(files, place(source, name), place(target, name), expected, meter)
        _sync(files, target)
    except BaseException:
        _discard(files, target)
        raise
    return info


def read_marker(files: Files, path: str) -> BackupInfo:
    """What the backup in the folder `path` says of itself. Raises BackupError when it isn't one."""
    name = place(path, MARKER)
    if not files.exists(name):
        what = "no such directory" if not files.exists(path) else f"not a backup: it has no file {MARKER}"
        hint = "; a backup that was opened as a store is one from then on" if files.exists(path) else ""
        raise BackupError(f"{path}: {what}{hint}")
    return decode_marker(bytes(files.read_file(name)), name)
