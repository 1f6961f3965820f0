"""RDB files: a header, records that each begin with an opcode or a type byte, and a CRC-64."""

import enum
import os
import re
import struct
from collections.abc import Iterable, Iterator
from typing import BinaryIO, Final, Protocol

from everwrite.server.commands.rdb.kernels import crc64
from everwrite.server.commands.rdb.reader import UNLIMITED, Reader
from everwrite.server.commands.rdb.values import VALKEY_VERSION, Entry, Hash, RdbError, Unsupported, is_known_version
from everwrite.server.commands.rdb.writer import Writer, encoding_of, version_of
from everwrite.util.quantities import plural
from everwrite.util.terminal import escape

__all__ = ["FileReader", "FileWriter", "Problems", "check_file", "check_preamble", "describe", "write_file"]

_HEADER_BYTES: Final = 9
_CHECKSUM_VERSION: Final = 5
_LIBRARY_VERSION: Final = 10
_READ_BYTES: Final = 1 << 20
_SHOWN_KEY_BYTES: Final = 200


class Opcode(enum.IntEnum):
    """The first byte of a record that is not a key."""

    HASH_TEMPLATE = 242
    KEY_METADATA = 243  # in Valkey: a slot migration
    SLOT_SIZES = 244
    LIBRARY = 245
    MODULE = 247
    IDLE = 248
    FREQUENCY = 249
    AUXILIARY = 250
    SIZES = 251
    EXPIRY_MS = 252
    EXPIRY_SECONDS = 253
    DATABASE = 254
    END = 255


class Problems(Protocol):
    """Receives what a file has and its reader does not yield."""

    def skip(self, entry: Entry, reason: str) -> None:
        """A key, or a part of its content, is left out."""


def describe(entry: Entry) -> str:
    """A key and its place, for a message."""
    name = escape(entry.key[:_SHOWN_KEY_BYTES]) + "..." * (len(entry.key) > _SHOWN_KEY_BYTES)
    return f"key '{name}' (database {entry.database}{'' if entry.offset is None else f', offset {entry.offset}'})"


class FileReader:
    """Reads the RDB file `source` from its current position. It does not check the checksum: see `check_file`.

    Attributes, complete once `entries` has ended: `libraries` and `scripts` hold Lua code, and `auxiliary` the
    other named fields. `left_out` describes the search indexes and other data of modules, which are not decoded.
    """

    def __init__(self, source: BinaryIO, problems: Problems | None = None) -> None:
        self._reader = Reader(source, UNLIMITED)
        self._problems = problems
        self.cursor = self._reader.cursor
        self.libraries: list[bytes] = []
        self.scripts: list[bytes] = []
        self.left_out: set[str] = set()
        self.auxiliary: dict[bytes, bytes] = {}

    @property
    def version(self) -> int:
        """The RDB version; 0 before the header is read."""
        return self._reader.version

    def entries(self, *, dumps: bool = False) -> Iterator[Entry]:
        """The keys, including expired ones. Raises RdbError, which names the offset and the key at or before it.

        With `dumps`, the values of most small collections are a `Dump`, and are not checked.
        """
        self._read_header()
        reader, cursor = self._reader, self.cursor
        database = expiry_ms = 0
        may_be_keydb, first_opcode = self.version == 9, int(min(Opcode))
        last: Entry | None = None
        held = False  # KeyDB writes the TTLs of a key's members behind it
        while True:
            if not expiry_ms and not held and (simple := cursor.simple_entries(database, dumps)):
                yield from simple
                last = simple[-1]
            offset, key = cursor.offset, None
            try:
                opcode = cursor.byte()
                if held and last and opcode != Opcode.AUXILIARY:
                    held = False
                    yield last
                if opcode < first_opcode:
                    key = reader.string()
                    last = Entry(database, key, reader.value(opcode), expiry_ms, offset)
                    expiry_ms = 0
                    held = may_be_keydb and isinstance(last.value, Hash)
                    if reader.omitted:
                        self.left_out.add(f"{reader.omitted} are not imported")
                    if not held:
                        yield last
                elif opcode == Opcode.EXPIRY_MS:
                    expiry_ms = max(cursor.time(), 1)
                elif opcode == Opcode.EXPIRY_SECONDS:
                    expiry_ms = max(int.from_bytes(cursor.take(4), "little") * 1000, 1)
                elif opcode == Opcode.DATABASE:
                    database = reader.length()
                elif opcode == Opcode.AUXILIARY:
                    self._read_auxiliary(last)
                elif opcode == Opcode.END:
                    return
                else:
                    self._read_other(opcode)
            except Unsupported as error:
                if key is not None:
                    last, expiry_ms = Entry(database, key, None, 0, offset), 0
                if self._problems and last:
                    self._problems.skip(last, str(error))
            except RdbError as error:
                if key is not None:
                    raise RdbError(f"{describe(Entry(database, key, None, 0, offset))}: {error}") from None
                raise RdbError(f"offset {offset}{f', after {describe(last)}' if last else ''}: {error}") from None

    def _read_header(self) -> None:
        try:
            found = re.fullmatch(rb"REDIS(\d{4})|VALKEY(\d{3})", self.cursor.take(_HEADER_BYTES))
        except RdbError:
            found = None
        if found is None:
            raise RdbError("not an RDB file: it does not begin with REDIS or VALKEY and a version")
        self._reader.version = int(found[1] or found[2])
        if not is_known_version(self.version):
            raise RdbError(f"RDB version {self.version} is newer than those of Redis 8.10 and Valkey 9.2")

    def _read_auxiliary(self, last: Entry | None) -> None:
        name, value = self._reader.string(), self._reader.string()
        if name == b"lua":
            self.scripts.append(value)
        elif name != b"keydb-subexpire-when":
            self.auxiliary[name] = value
        elif not value.isdigit() or len(value) > 19 or last is None or b"keydb-subexpire-key" not in self.auxiliary:
            raise RdbError("the TTL of a member is malformed")
        elif not isinstance(last.value, Hash):
            raise Unsupported("the TTL of a member is not supported; the member was imported without it")
        elif (field := self.auxiliary[b"keydb-subexpire-key"]) in last.value.fields:
            last.value.expiries[field] = max(int(value), 1)

    def _read_module_data(self) -> None:
        # The first item says whether the data precedes the keys. RediSearch then counts its indexes or dictionaries.
        match self._reader.module_type()[0], self._reader.skip_module_data()[1:]:
            case _, [] | [0]:
                pass
            case "ft_index0", [int(count)]:
                self.left_out.add(
                    f"the file defines {plural(count, 'search index', 'search indexes')}, which only a running server "
                    "can describe: name that as the source, or repeat FT.CREATE after the import"
                )
            case name, _:
                self.left_out.add(f"the global data of the module type {name} is not imported")

    def _read_other(self, opcode: int) -> None:
        reader = self._reader
        match opcode:
            case Opcode.LIBRARY:
                self.libraries.append(reader.string())
            case Opcode.FREQUENCY:
                self.cursor.byte()
            case Opcode.IDLE | Opcode.SIZES | Opcode.SLOT_SIZES:
                for _ in range(1 if opcode == Opcode.IDLE else 2 if opcode == Opcode.SIZES else 3):
                    reader.length()
            case Opcode.MODULE:
                self._read_module_data()
            case Opcode.HASH_TEMPLATE if self.version < VALKEY_VERSION:
                reader.read_template()
            case Opcode.KEY_METADATA if self.version >= VALKEY_VERSION:
                reader.string()
                for _ in range(2 * reader.length()):
                    reader.length()
            case Opcode.KEY_METADATA:
                self.left_out.add("the metadata that modules have attached to keys is not imported")
                for _ in range(reader.length()):
                    self.cursor.take(4)
                    reader.skip_module_data()
            case _:
                raise RdbError(f"the RDB opcode {opcode} is unknown")


def _checksum(file: BinaryIO, size: int) -> bytes:
    """The checksum of the first `size` bytes, behind which it leaves the position."""
    file.seek(0)
    crc = 0
    for at in range(0, size, _READ_BYTES):
        crc = crc64(file.read(min(_READ_BYTES, size - at)), crc)
    return struct.pack("<Q", crc)


def check_preamble(file: BinaryIO) -> int:
    """Check the version and checksum of the RDB data that a seekable file begins with, and return its size.

    Raises RdbError, with offset and key.
    """
    size = file.seek(0, os.SEEK_END)
    intact = size > _HEADER_BYTES + 8 and _checksum(file, size - 8) == file.read(8)
    file.seek(0)
    reader = FileReader(file)
    if intact:
        next(reader.entries(), None)
        return size
    # Parsing finds the damage, or shows that the data has no checksum or ends before the file.
    for _ in reader.entries():
        pass
    end = reader.cursor.offset
    if reader.version < _CHECKSUM_VERSION:
        return end
    if size < end + 8:
        raise RdbError(f"offset {end}: the file ends within its checksum")
    if any(stored := reader.cursor.take(8)) and stored != _checksum(file, end):
        raise RdbError(f"offset {end}: the checksum is wrong: the file is damaged")
    return end + 8


def check_file(file: BinaryIO) -> None:
    """Like `check_preamble` for a file that has nothing else, and rewinds it."""
    if (end := check_preamble(file)) < file.seek(0, os.SEEK_END):
        raise RdbError(f"offset {end}: data follows the end of the RDB file")
    file.seek(0)


class FileWriter:
    """Writes an RDB file to `target`, which is empty, seekable and readable.

    `version` is the newest RDB version that it may use. Without one it uses the oldest that holds all data.
    """

    def __init__(self, target: BinaryIO, version: int | None = None) -> None:
        self._target = target
        self._writer = Writer(target)
        self._allowed = version
        self._database: int | None = None
        self.version = version or 9
        target.write(bytes(_HEADER_BYTES))

    def _require(self, version: int, what: str) -> None:
        if self._allowed is not None and version > self._allowed:
            raise Unsupported(f"RDB version {self._allowed} cannot hold {what}")
        self.version = max(self.version, version)

    def library(self, code: bytes) -> None:
        """Add a function library. Raises Unsupported if the version is too old."""
        self._require(_LIBRARY_VERSION, "functions")
        self._target.write(bytes([Opcode.LIBRARY]))
        self._writer.string(code)

    def entry(self, entry: Entry) -> None:
        """Add a key that exists. Raises Unsupported, and adds nothing, if the version is too old."""
        database, key, value, expiry_ms, _ = entry
        assert value is not None
        encoding = encoding_of(value, self._allowed or _LIBRARY_VERSION)
        self._require(version_of(encoding), "the TTLs of hash fields")
        if database != self._database:
            self._database = database
            self._target.write(bytes([Opcode.DATABASE]))
            self._writer.length(database)
        self._target.write(
            struct.pack("<BqB", Opcode.EXPIRY_MS, expiry_ms, encoding) if expiry_ms else bytes([encoding])
        )
        self._writer.string(key)
        self._writer.value(value, encoding)

    def finish(self) -> None:
        """Complete the file."""
        self._target.write(bytes([Opcode.END]))
        size = self._target.tell()
        self._target.seek(0)
        self._target.write((b"VALKEY%03d" if self.version == VALKEY_VERSION else b"REDIS%04d") % self.version)
        checksum = _checksum(self._target, size)
        self._target.write(checksum)


def write_file(target: BinaryIO, libraries: Iterable[bytes], entries: Iterable[Entry]) -> None:
    """Write a whole file, of the oldest version that holds the data; see `FileWriter`."""
    writer = FileWriter(target)
    for code in libraries:
        writer.library(code)
    for entry in entries:
        writer.entry(entry)
    writer.finish()
