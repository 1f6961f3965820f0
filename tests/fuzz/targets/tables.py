"""Table files and their manifest. An input is a table's blocks, as [body, kind, content size], without checksums.

Every reader returns entries or reports corruption. If verification finds no damage, all readers must agree.
"""

import struct
from contextlib import closing, suppress
from typing import Annotated

import msgpack
from msgspec import Meta

from everwrite.errors import CorruptionError
from everwrite.storage import manifest
from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from everwrite.storage.table_scan import TableScan
from everwrite.storage.table_verify import readable_entries, verify_table
from everwrite.util.checksum import checksum
from tests.engine.storage.test_table import ENTRIES, TABLE, backwards, block_checksum, store
from tests.fuzz import structures
from tests.support.native import MemoryFiles, table_items_by_hash

BLOCK = tuple[bytes, Annotated[int, Meta(ge=0, lt=256)], Annotated[int, Meta(ge=0, lt=1 << 32)]]
INPUT = Annotated[list[BLOCK], Meta(min_length=2)]
SAMPLES = [{b"": b""}, {b"a": b"1", b"bc": b"23", b"d": b""}, {b"a": b"1", b"m": bytes(5000), b"z": b"2"}, ENTRIES]


def seeds():
    for entries in SAMPLES:
        content, start, blocks = store(entries).read_file(TABLE), 0, []
        for end in range(len(content)):
            if end - start >= 9 and content[end - 4 : end] == block_checksum(content, start, end - start):
                blocks.append([content[start : end - 9], *struct.unpack_from("<BI", content, end - 9)])
                start = end
        yield msgpack.packb(blocks)


def mutate(data, random, mutate_bytes):
    def in_place(body):  # the directory holds the sizes
        return mutate_bytes(body)[: len(body)].ljust(len(body), b"\0")

    return structures.mutate(data, random, in_place if random.random() < 0.7 else mutate_bytes)


def _file_of(blocks):
    content = b""
    for body, kind, size in blocks:
        block = body + struct.pack("<BI", kind, size if kind else len(body))
        content += block + block_checksum(content + block, len(content), len(block) + 4)
    footer = struct.pack("<QQ32xI", len(blocks[-2][0]) + 9, len(blocks[-1][0]) + 9, 2)
    return content + footer + struct.pack("<I", checksum(footer)) + b"EWTABLE\n"


def _check_manifest(body):
    start, rest = manifest.MAGIC + struct.pack("<I", manifest.VERSION), struct.pack("<Q", len(body)) + body
    content = start + struct.pack("<I", checksum(start + rest)) + rest
    with suppress(CorruptionError):
        assert manifest.encode(manifest.decode(content, "manifest")) == content


def _attempt(read):
    try:
        return read()
    except CorruptionError:
        return None


def check(data):
    _check_manifest(data)
    content = _file_of(blocks) if (blocks := structures.unpack_as(data, INPUT)) else data
    files = MemoryFiles()
    files.maps_for_reading = bool(sum(data) % 2)
    files.mkdir("lsm")
    files.replace_file(TABLE, content)
    list(scan := TableScan(files, TABLE))
    intact = _attempt(lambda: verify_table(files, TABLE, 1, len(content))) == []
    entries = _attempt(lambda: list(readable_entries(files, TABLE, 1, len(content)))) or []
    live = [entry for entry in entries if entry[1] is not None]
    if (properties := scan.properties(1)) is None:
        return False
    manifest.save(files, "lsm/manifest", manifest.Manifest((properties[0],), 2))
    if (lsm := _attempt(lambda: Lsm(files, "lsm", memtable_bytes=1 << 16, block_cache_bytes=1 << 20))) is None:
        assert not intact
        return False
    with closing(lsm):
        readers = [
            lambda: list(lsm.items()),
            lambda: backwards(lsm)[::-1],
            lambda: [(key, lsm[key]) for key, _ in entries if key in lsm],
            lambda: [next(lsm.items(key), None) for key, _ in live],
            lambda: sorted(each[1:] for each in table_items_by_hash(lsm, 0, 2**64 - 1)[0] if each[2] is not None),
        ]
        for number, found in enumerate(map(_attempt, readers)):
            assert not intact or found == live, f"reader {number}"
        _attempt(Compactor(lsm).compact_all)
    return intact
