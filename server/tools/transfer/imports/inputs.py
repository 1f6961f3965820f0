"""Turns the path that an operator names into one checked RDB file: unpacks it, and replays append-only files."""

import gzip
import os
import re
import shutil
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import zstandard

from everwrite.errors import ConfigError, FormatError, StorageError
from everwrite.server.commands.rdb.append_only import manifest_files, read_commands
from everwrite.server.commands.rdb.files import FileReader, Problems, check_preamble
from everwrite.server.commands.rdb.values import RdbError
from everwrite.server.tools.transfer.report import Report

__all__ = ["open_input", "open_reader", "reading"]

_AOF_PART: Final = re.compile(r"(.+)\.\d+\.(base\.rdb|base\.aof|incr\.aof)(\.gz|\.zst)?")
_GZIP: Final = b"\x1f\x8b"
# A frame, or the skippable frame that pzstd begins with.
_ZSTD: Final = (b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")
# Small, because zstd expands it up to 32,768 times.
_ZSTD_READ_BYTES: Final = 4096
_MANIFEST_BYTES_MAX: Final = 1 << 20


class _Part(NamedTuple):
    """A file with RDB data up to `commands_at`, and commands from there."""

    name: str
    file: BinaryIO
    commands_at: int
    size: int


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turn the errors of reading `name` into FormatError and StorageError."""
    try:
        yield
    except RdbError as error:
        raise FormatError(f"{name}: {error}") from None
    except OSError as error:
        if error.errno is None:  # one of ours
            raise
        raise StorageError(f"{name}: {error.strerror}; temporary files are in {tempfile.gettempdir()}") from None


def open_reader(file: BinaryIO, phase: str, report: Report, problems: Problems | None = None) -> FileReader:
    """A reader from the start of an RDB file. `report` shows its progress as `phase`, and by default its problems."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    reader = FileReader(file, problems or report)
    report.begin(phase, lambda: reader.cursor.offset / size)
    return reader


@contextmanager
def open_input(path: Path, report: Report, *, must_be_whole: bool) -> Iterator[BinaryIO]:
    """The data of an RDB file, an AOF or its directory, as a seekable RDB file. Raises ConfigError and FormatError.

    The base file of an AOF without the rest is reported as incomplete, or with `must_be_whole` refused.
    """
    report.begin("checking")
    with ExitStack() as stack, reading(str(path)):
        manifest = _find_manifest(path, report)
        paths = _listed(manifest, path) if manifest else [path]
        # All are opened first, because a rewrite by a running server deletes them.
        files = [stack.enter_context(_open(each)) for each in paths]
        parts = [_checked(str(each), file, stack, bool(manifest)) for each, file in zip(paths, files, strict=True)]
        if not manifest and (_AOF_PART.fullmatch(path.name) or _is_base(parts[0])):
            text = f"{path} is only a part of an append-only file: import the directory that has its manifest"
            if must_be_whole or ".incr." in path.name:
                raise ConfigError(text)
            report.skip(None, f"the later writes; {text}")
        if 0 < parts[0].commands_at == sum(part.size for part in parts):
            yield parts[0].file
        else:
            yield _replayed(parts, stack.enter_context(tempfile.TemporaryFile()), report)


def _open(path: Path) -> BinaryIO:
    try:
        return path.open("rb")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None


def _manifests_in(directory: Path) -> list[Path]:
    found = [*directory.glob("*.manifest"), *directory.glob("appendonlydir/*.manifest")]
    return sorted(each for each in found if not each.name.startswith(("temp-", "._")))


def _find_manifest(path: Path, report: Report) -> Path | None:
    if path.is_dir():
        if len(found := _manifests_in(path)) != 1:
            raise ConfigError(f"the directory {path} has {len(found)} AOF manifests: name a .manifest or an RDB file")
        return found[0]
    if path.suffix == ".manifest":
        return path
    if part := _AOF_PART.fullmatch(path.name):
        if not (manifest := path.with_name(f"{part[1]}.manifest")).exists():
            return None
        report.warn(f"{path} is a part of an append-only file; reading all files of {manifest}")
        return manifest
    for log in (path.parent / "appendonlydir", path.parent / "appendonly.aof"):
        if path.suffix == ".rdb" and log.exists():
            report.refuse(f"{log} may have later writes than {path}; it can be imported instead")
    return None


def _listed(manifest: Path, given: Path) -> list[Path]:
    with _open(manifest) as file, reading(str(manifest)):
        if len(content := file.read(_MANIFEST_BYTES_MAX + 1)) > _MANIFEST_BYTES_MAX:
            raise RdbError("it is too large for a manifest")
        paths = [manifest.parent / name for name in manifest_files(os.fsdecode(content.removeprefix(b"\xef\xbb\xbf")))]
    if _AOF_PART.fullmatch(given.name) and given not in paths:
        raise ConfigError(f"{manifest} does not list {given.name}: name the manifest to import the current files")
    return paths


def _checked(name: str, file: BinaryIO, stack: ExitStack, may_be_empty: bool) -> _Part:
    with reading(name):
        if not file.seekable():
            pipe, file = file, stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            shutil.copyfileobj(pipe, file)
        if _magic(file).startswith((_GZIP, *_ZSTD)):
            packed, file = file, stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            _decompress(packed, file)
        magic, size = _magic(file), file.seek(0, os.SEEK_END)
        if magic.startswith(b"VCS"):
            raise RdbError("Valkey's stream compression is not supported: save the file with `rdbcompression yes`")
        only_commands = magic.startswith((b"*", b"#TS:")) or (may_be_empty and not size)
        return _Part(name, file, 0 if only_commands else check_preamble(file), size)


def _magic(file: BinaryIO) -> bytes:
    file.seek(0)
    magic = file.read(4)
    file.seek(0)
    return magic


def _decompress(packed: BinaryIO, out: BinaryIO) -> None:
    try:
        if _magic(packed).startswith(_GZIP):
            with gzip.open(packed) as stream:
                shutil.copyfileobj(stream, out)
            return
        # Frame by frame: the library's stream reader does not notice a truncated one.
        decompressor, rest = zstandard.ZstdDecompressor(max_window_size=1 << 31), b""
        frame = decompressor.decompressobj()
        while data := rest or packed.read(_ZSTD_READ_BYTES):
            frame = decompressor.decompressobj() if frame.eof else frame
            out.write(frame.decompress(data))
            rest = frame.unused_data
        if not frame.eof:
            raise EOFError("it ends within a frame")
    except (EOFError, gzip.BadGzipFile, zlib.error, zstandard.ZstdError) as error:
        raise RdbError(f"the compressed file is truncated or damaged: {error}") from None


def _is_base(part: _Part) -> bool:
    if part.commands_at != part.size:
        return False
    part.file.seek(0)
    reader = FileReader(part.file)
    next(reader.entries(), None)
    return reader.auxiliary.get(b"aof-base") == b"1"


def _replayed(parts: list[_Part], out: BinaryIO, report: Report) -> BinaryIO:
    # The server's modules are slow to import.
    from everwrite.server.tools.transfer.imports.log_replay import LogReplay
    from everwrite.server.tools.transfer.imports.scratch_server import scratch_server

    with scratch_server(report.notify) as connection:
        replay = LogReplay(connection, report)
        for name, file, commands_at, _ in parts:
            with reading(name):
                if commands_at:
                    replay.load(open_reader(file, "reading the base", report))
                report.begin("replaying")
                replay.run(read_commands(file, commands_at))
        replay.save(out)
    return out
