"""Every reader reports the data of a newer release as such, and neither repairs nor changes it."""

from __future__ import annotations

import json
import shutil
import struct
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import msgpack
import pytest
import trio

import everwrite
from everwrite.api.database import open_database
from everwrite.crdt.placement import PlacementRule
from everwrite.fs.files import PosixFiles
from everwrite.integrity.scrub import scrub_store
from everwrite.server.common.placement.exchange_file import ExchangeFile
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.settings.bundles import _read_founders
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.scrubber import heal_state_files
from everwrite.server.runtime.node import run_node
from everwrite.server.services.backup.destinations import open_destination
from everwrite.server.services.backup.image import verify
from everwrite.server.services.backup.repository import LogRange, Repository
from everwrite.server.tools.sink import coordination
from everwrite.server.tools.transfer.checkpoint import Checkpoint
from everwrite.tools.doctor import diagnose, salvage
from everwrite.util.checksum import checksum
from tests.golden.make import FOLDER
from tests.golden.make_release import read_files

VERSION = struct.pack("<I", 99)
JSON = json.dumps({"version": 99, "cursor": [], "applied": "another type"}).encode()
STATE_FILES = ("ring", "ring-votes", "config-votes", "bootstrap", "missed", "joined", "features")


def crc(data: bytes) -> bytes:
    return struct.pack("<I", checksum(data))


def newer_header(path: Path, name: str = "") -> None:
    data = path.read_bytes()
    path.write_bytes(data[:8] + VERSION + crc(data[:8] + VERSION + name.encode() + data[16:]) + data[16:])


def overwrite(start: int, at: int, end: int, new: bytes, path: Path) -> None:
    """Put `new` at an offset, and the checksum of the bytes from `start` to `end` behind these."""
    data = bytearray(path.read_bytes())
    data[at : at + len(new)] = new
    data[end : end + 4] = crc(bytes(data[start:end]))
    path.write_bytes(data)


def newer_frame(payload: bytes, path: Path) -> None:
    """Append a frame, and a torn tail that recovery would truncate."""
    data = path.read_bytes()
    frame = struct.pack("<IQI", len(payload), int(path.stem, 16) + len(data), 0) + payload
    path.write_bytes(data + crc(frame) + frame + b"torn")


def group(parts: bytes, flags: int = 0) -> bytes:
    change = struct.pack("<BQQQ", flags, 1, 1, 0) + b"\x02\x02k" + parts
    return bytes([1, len(change)]) + change


FRAMES = {
    "frame kind": b"\x63",
    "partition status": b"\x08\x63\x00\x01",
    "change flag": group(b"", 0x40),
    "change type": group(b"\x63"),
    "state part": b"\x02" + group(b"\x63", 1)[2:],
    "register flag": group(b"\x01\x40" + bytes(17)),
    "element kind": group(b"\x05\x63\x01m\0\0\0"),
    "element flag": group(b"\x05\x02\x01m\x40\0\0"),
    "TTL condition": group(b"\x14" + struct.pack("<QB", 1, 0x80)),
}


def serve(data: Path) -> None:
    async def start() -> None:
        config = NodeConfig(data=data, redis_port=0, http_port=0, peer_port=0)
        await run_node(config, task_status=mock.Mock(**{"started.side_effect": AssertionError("the node serves")}))

    trio.run(start)


def rescue(data: Path) -> None:
    salvage(data, data.with_name("copy"))


def restore(data: Path) -> None:
    everwrite.restore(data, data.with_name("copy"))


TOOLS = (diagnose, rescue, restore)
ALL = (open_database, serve, *TOOLS)
# The file, its edit, and its readers.
STORE = {
    "identity": ("IDENTITY", newer_header, ALL),
    "manifest": ("tables/manifest", newer_header, ALL),
    "table": ("tables/*.table", partial(overwrite, -64, -16, -12, VERSION), ALL),
    "segment": ("wal/*.log", partial(overwrite, 0, 8, 60, VERSION), ALL),
}
FILES = {
    **STORE,
    **{name: ("wal/*.log", partial(newer_frame, payload), ALL) for name, payload in FRAMES.items()},
    **{name: (name, newer_header, (serve, partial(heal_state_files, files=PosixFiles()))) for name in STATE_FILES},
    "watermark": ("wal/synced", partial(overwrite, 16, 23, 48, b"9"), (serve,)),
    "backup": ("BACKUP", newer_header, (restore,)),
    "journal": ("conflicts/IDENTITY", newer_header, TOOLS),
}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data directory that is also a backup."""
    path = tmp_path / "data"
    with open_database(tmp_path / "source", "os", boot_id=bytes(16)) as db:
        db[b"key"] = b"value"
        db.compact()
        db.backup(path)
    shutil.copy(tmp_path / "source/wal/synced", path / "wal")
    (tmp_path / "source").rename(path / "conflicts")
    return path


def check_refused(read: Callable[[], object], naming: object, untouched: Path) -> None:
    before = read_files(untouched, "**/*")
    with pytest.raises(everwrite.FormatError, match="a newer release wrote it") as caught:
        read()
    assert str(naming) in str(caught.value)
    assert "damaged" not in str(caught.value)
    assert read_files(untouched, "**/*") == before


@pytest.mark.parametrize("name", FILES)
def test_closed_directory(name: str, data: Path) -> None:
    pattern, edit, readers = FILES[name]
    if name in STATE_FILES:
        RingFile(data, name).save(b"\x90")
    edit(path := max(data.glob(pattern)))
    for read in readers:
        check_refused(partial(read, data), path, data.parent)


@pytest.mark.parametrize("broken", ["IDENTITY", "tables/manifest", "tables/*.table"])
def test_beside_a_broken_file(broken: str, data: Path) -> None:
    newer_frame(FRAMES["change type"], path := max(data.glob("wal/*.log")))
    max(data.glob(broken)).write_bytes(b"broken")
    for read in (serve, *TOOLS):
        check_refused(partial(read, data), path, data.parent)


def test_the_journal_is_not_set_aside(data: Path) -> None:
    newer_header(path := data / "conflicts/IDENTITY")
    check_refused(partial(serve, data), path, path.parent)


@pytest.mark.parametrize("payload", [b"\0", group(b"\0"), group(b"\x02short")], ids=["kind 0", "tag 0", "truncated"])
def test_malformed_content_of_known_types_is_still_damage(payload: bytes, data: Path) -> None:
    newer_frame(payload, max(data.glob("wal/*.log")))
    with pytest.raises(everwrite.CorruptionError):
        open_database(data)


@pytest.mark.parametrize("name", STORE)
def test_open_store(name: str, data: Path) -> None:
    pattern, edit, _ = STORE[name]
    with open_database(data, "always", background=False) as db:
        db[b"logged"] = b"value"
        edit(path := max(data.glob(pattern)))
        for read in (db.verify, lambda: list(scrub_store(db))):
            check_refused(read, path, data)


@pytest.mark.parametrize("kind", ["REPOSITORY", "backups/", "archive/", "tables/", "log/", "frame kind", "change type"])
def test_repository(kind: str, tmp_path: Path) -> None:
    with zipfile.ZipFile(FOLDER / "release-0.4.zip") as archive:
        archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith("repository/")])
    repository = Repository(open_destination(str(folder := tmp_path / "repository")))
    for name in read_files(folder, "**/*"):
        if name.startswith(kind):
            newer_header(folder / name, name)
        elif kind in FRAMES and (where := LogRange.parse(name)):
            repository.write_log(where, struct.pack("<QB", where.end, len(FRAMES[kind])) + FRAMES[kind], 0)
    naming = "the archived log" if kind in FRAMES else kind
    check_refused(lambda: verify(repository, repository.catalog().entries[-1], None, mock.Mock()), naming, folder)


def read_exchange_file(folder: Path) -> Callable[[], object]:
    file = ExchangeFile(PosixFiles(), folder, "region/exchange")
    file.path.write_bytes(b"EWRTMOVE" + VERSION)
    return file.header


def read_founders(folder: Path) -> Callable[[], object]:
    (folder / "founders.json").write_bytes(JSON)
    return partial(_read_founders, folder / "founders.json")


def read_sink_checkpoint() -> None:
    kafka = mock.Mock()
    kafka.Consumer().get_watermark_offsets.return_value = (0, 1)
    with mock.patch.multiple(coordination, kafka_library=lambda: kafka, _last_value=lambda _: JSON):
        coordination.Topics({}, "sink").read_checkpoint()


# By a word of the error: a function of a directory that returns the reader.
RECORDS = {
    "exchange": read_exchange_file,
    "founders.json": read_founders,
    "sink.checkpoints": lambda _: read_sink_checkpoint,
    "everwrite:import:": lambda _: partial(Checkpoint, mock.Mock(**{"call.return_value": JSON}), "source"),
    "placement rule": lambda _: partial(PlacementRule.decode, msgpack.packb([99, "other fields"])),
    "`ring`": lambda _: partial(decode_rings, msgpack.packb([msgpack.packb([99, "other fields"])])),
}


@pytest.mark.parametrize("name", RECORDS)
def test_record(name: str, tmp_path: Path) -> None:
    check_refused(RECORDS[name](tmp_path), name, tmp_path)
