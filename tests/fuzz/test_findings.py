"""Malformed input with matching checksums, of the kinds that fuzzing has found."""

import msgpack
import pytest

from everwrite.errors import CorruptionError
from everwrite.integrity.backup import BackupInfo, decode_marker, encode_marker
from tests.fuzz.structures import unpack
from tests.fuzz.targets import backups, wal, wal_records

RECORD, ARCHIVE, IDENTITY, CHECKPOINT = range(4)


@pytest.mark.parametrize(
    ("part", "change"),
    [
        (RECORD, lambda record: record.update(bits=40)),
        (RECORD, lambda record: record.update(cut_ms=1 << 62)),
        (RECORD, lambda record: record.update(sources=[])),
        (RECORD, lambda record: record["sources"][0].update(part_bytes=0)),
        (RECORD, lambda record: record["sources"][0].update(fingerprints={})),
        (RECORD, lambda record: record["sources"][0].update(log_start=-1)),
        (ARCHIVE, lambda archive: archive.update(log_ends=[])),
        (IDENTITY, list.clear),
        (CHECKPOINT, dict.clear),
        (CHECKPOINT, lambda checkpoint: checkpoint.update(digest=b"x")),
    ],
)
def test_a_malformed_backup(part, change):
    parts = unpack(next(backups.seeds()))
    change(value := unpack(parts[part]))
    parts[part] = msgpack.packb(value)
    assert backups.check(msgpack.packb(parts)) is False


@pytest.mark.parametrize("files", [{1: (1, 1)}, {"a": ("1", 1)}, {"a": (-1, 1)}])
def test_a_malformed_marker(files):
    with pytest.raises(CorruptionError, match="BACKUP: cannot be decoded"):
        decode_marker(encode_marker(BackupInfo(1, 1, files)), "BACKUP")


@pytest.mark.parametrize("offset", [33, 81], ids=["header", "frame"])
def test_an_impossible_durable_position_proves_nothing(offset):
    [(_, segment)] = unpack(next(wal.seeds()))[1]
    changed = wal.with_checksums(segment[:offset] + b"\xff" + segment[offset + 1 :])
    assert wal.check(msgpack.packb([0, [(0, changed + b"torn")]]))


def test_a_truncated_state_in_the_log():
    assert wal_records.check(msgpack.packb([b"\x02\x01"])) is False
