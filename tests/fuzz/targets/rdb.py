"""RDB data: an input is tried as an RDB file, as the files of an AOF, and as the body of a RESTORE payload."""

import io
import struct
from contextlib import suppress
from itertools import pairwise

from everwrite.server.commands.rdb import hyperloglog, payloads
from everwrite.server.commands.rdb.append_only import manifest_files, read_commands
from everwrite.server.commands.rdb.files import FileReader, FileWriter, check_file
from everwrite.server.commands.rdb.kernels import crc64
from everwrite.server.commands.rdb.values import Hash, RdbError, Stream
from everwrite.server.commands.types.form_table import commands_of
from tests.server.tools.transfer.samples import FILES

WORDS = [b"REDIS0009", b"REDIS0015", b"VALKEY081", b"\x13keydb-subexpire-key", b"\x14keydb-subexpire-when", b"HYLL"]


def seeds():
    yield b"#TS:1\r\n*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n"
    yield b"file a.1.base.rdb seq 1 type b\n"
    yield b"REDIS0015\xf2\0\1\1f\x20\1k\0\1v\xff" + bytes(8)
    for path in sorted(FILES.iterdir()):
        data = path.read_bytes()
        yield data
        # Each key as a file of its own, and as a payload.
        for entry, following in pairwise(FileReader(io.BytesIO(data)).entries()):
            record = data[entry.offset : following.offset]
            yield data[:9] + record + b"\xff" + bytes(8)
            yield record[:1] + record[2 + len(entry.key) :]


def check(data):
    for version in (15, 81):
        body = data + struct.pack("<H", version)
        with suppress(RdbError):
            commands_of(b"key", payloads.load(body + struct.pack("<Q", crc64(body)), 1 << 20))
    with suppress(RdbError):
        check_file(io.BytesIO(data))
    with suppress(RdbError):
        list(read_commands(io.BytesIO(data), 0))
    with suppress(RdbError):
        manifest_files(data.decode("latin-1"))
    entries = []
    with suppress(RdbError):
        for entry in FileReader(io.BytesIO(data)).entries():
            entries.append(entry._replace(offset=None))  # noqa: PERF401
    for entry in entries:
        commands_of(entry.key, entry.value)
        if isinstance(entry.value, bytes):
            hyperloglog.registers_of(entry.value)
    # What is read can be written, and reads the same. Times and counters of streams and fields may be out of range.
    plain = [each for each in entries if not isinstance(each.value, Stream | Hash)]
    writer = FileWriter(file := io.BytesIO())
    for entry in plain:
        writer.entry(entry)
    writer.finish()
    check_file(file)
    assert [entry._replace(offset=None) for entry in FileReader(file).entries()] == plain
