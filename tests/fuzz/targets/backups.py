"""Backups, whose checksums are made to match: verification succeeds or raises a `StorageError`.

An input is [backup record, archive record, identity, checkpoint, log payloads, offline backup's marker].
"""

import functools
import struct
from contextlib import suppress

import msgpack
import msgspec

from everwrite.errors import StorageError
from everwrite.integrity.backup import checkpoint_position, decode_marker
from everwrite.integrity.inspection import table_name
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.image import verify
from everwrite.server.services.backup.repository import Archive, Backup, LogRange, Repository, Source, backup_id
from everwrite.storage import manifest
from everwrite.util.checksum import checksum
from tests.fuzz.harness import scratch_directory
from tests.fuzz.histories import NOW_MS, SCRIPTS, logged, run_script
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack, unpack_as
from tests.support.stores import open_store

INPUT = tuple[bytes, bytes, bytes, bytes, list[bytes], bytes]
HEADER_BYTES = 16


@functools.cache
def _original():
    """The source of a backup with one table, that table, and the later log. A frame counts as one position."""
    with open_store(1, now_ms=NOW_MS) as store:
        for number, (earlier, _, _) in enumerate(SCRIPTS):
            run_script(store, number, earlier)
        store.backup("/backup")
        identity, tables, marker = (
            store.files.read_file(f"/backup/{name}") for name in ("IDENTITY", "tables/manifest", "BACKUP")
        )
        held = manifest.decode(tables, "")
        start, [table] = checkpoint_position(held), held.tables
        logs = []
        for number, (_, later, _) in enumerate(SCRIPTS):
            before = len(logged(store))
            run_script(store, number, later)
            logs.append(logged(store)[before:])
        source = Source("n", 1, "a", "a", [0, 1], identity, tables, {table.number: 0}, 1 << 20, start, start, start)
        return source, store.files.read_file(f"/backup/tables/{table_name(table.number)}"), logs, marker


def seeds():
    source, _, logs, marker = _original()
    backup = Backup("c", "r", ["r"], 1, NOW_MS, [], [msgspec.structs.replace(source, identity=b"", manifest=b"")])
    for log in logs:
        records = map(msgspec.msgpack.encode, (backup, Archive(NOW_MS + 1, [source.log_end + len(log)], [""], [])))
        yield msgpack.packb(
            [*records, source.identity[HEADER_BYTES:], source.tables().checkpoint, log, marker[HEADER_BYTES:]]
        )


def _with_payload(file, payload):
    return file[:12] + struct.pack("<I", checksum(file[:12] + payload)) + payload


def check(data):
    if not (fields := unpack_as(data, INPUT)):
        return False
    record, archive, identity, checkpoint, log, marker = fields
    source, table, _, valid_marker = _original()
    with suppress(StorageError):
        assert decode_marker(_with_payload(valid_marker, marker), "BACKUP").bytes >= 0
    match backup := unpack(record):
        case {"sources": [dict() as first, *_]}:
            first["identity"] = _with_payload(source.identity, identity)
            first["manifest"] = manifest.encode(source.tables()._replace(checkpoint=checkpoint))
            record = msgpack.packb(backup)
    frames = b"".join(
        struct.pack("<QBB", position, len(payload) & 127 | 128, len(payload) >> 7) + payload
        for position, payload in enumerate(log, source.log_start + 1)
    )
    with scratch_directory() as directory:
        repository = Repository(Directory(directory / "repository"))
        repository.prepare("c")
        repository.write(next(source.parts()).name, table)
        repository.write_log(LogRange(source.series, source.log_start, source.log_start + len(log)), frames, 0)
        repository.write(f"backups/{backup_id(NOW_MS)}", record)
        repository.write(f"archive/{backup_id(NOW_MS)}", archive)
        with suppress(StorageError):
            entries, damaged = repository.catalog()
            for entry in entries:
                assert entry.backup.id
                return verify(repository, entry, directory, lambda *progress: None).keys == len(SCRIPTS) and not damaged
    return False
