"""Read-only stores beside a writer. tests/crash/test_readers.py has them in separate processes, with kills."""

import gc
import os
import shutil
import threading
from pathlib import Path

import pytest

import everwrite
from everwrite import ClosedError, ConfigError, CorruptionError, LockedError, ReadOnlyError, StorageError
from everwrite.api.database import open_database
from tests.support import eventually
from tests.support.compiled import patch_compiled
from tests.support.kinds import SAMPLES
from tests.support.stores import open_store, send_changes


@pytest.fixture
def writer(tmp_path):
    with open_database(tmp_path / "store", "os", background=False, segment_bytes=4096) as db:
        db[b"key"] = b"first"
        yield db


@pytest.fixture
def reader(writer):
    with everwrite.open(writer.path, read_only=True, refresh_ms=None) as db:
        yield db


def contents(folder):
    files = (path for path in Path(folder).rglob("*") if path.is_file())
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in files}


def open_files(folder):
    links = (Path("/proc/self/fd", name) for name in os.listdir("/proc/self/fd"))  # noqa: PTH208
    return [name for link in links if link.is_symlink() and (name := str(link.readlink())).startswith(str(folder))]


def overwrite_log(store, position, data):
    segment = max(path for path in Path(store.path, "wal").glob("*.log") if int(path.stem, 16) <= position)
    with segment.open("r+b") as file:
        file.seek(position - int(segment.stem, 16))
        before = file.read(len(data))
        file.seek(position - int(segment.stem, 16))
        file.write(data)
    return before


def test_a_reader_catches_up_on_request(writer, reader):
    writer[b"key"] = b"second"
    assert reader[b"key"] == b"first"
    with reader.snapshot() as then:
        reader.refresh()
        assert (then[b"key"], reader[b"key"]) == (b"first", b"second")
    assert (reader.applied, reader.digest(), reader.store_id) == (writer.applied, writer.digest(), writer.store_id)


def test_a_reader_catches_up_by_itself_and_its_thread_ends_with_it(writer):
    threads = threading.active_count()
    with everwrite.open(writer.path, read_only=True, refresh_ms="1ms") as reader:
        dropped = everwrite.open(writer.path, read_only=True, refresh_ms=1)
        writer[b"key"] = b"second"
        eventually(lambda: reader[b"key"] == b"second")
        del dropped
        gc.collect()
    eventually(lambda: threading.active_count() <= threads)


@pytest.mark.parametrize("between", ["nothing", "flush", "compaction"])
def test_a_reader_shows_every_type(writer, reader, between):
    for number in (1, 2, 3):
        for kind, sample in SAMPLES.items():
            sample.write(writer, kind.encode(), number)
        if between == "flush":
            writer._checkpoint()
        elif between == "compaction":
            writer.compact()
        reader.refresh()
        for kind, sample in SAMPLES.items():
            assert sample.read(reader._store, kind.encode()) == sample.read(writer, kind.encode()), kind
        assert (reader.digest(), reader.key_count()) == (writer.digest(), writer.key_count())


def test_a_reader_changes_no_file_and_refuses_every_write(writer, reader, tmp_path):
    writer.set(b"set").add(b"a")
    writer.compact()
    reader.refresh()
    writer[b"key"] = b"second"
    writer.compact()
    Path(writer.path, "tables", f"{99:016d}.table").write_bytes(b"a flush under way")
    before = contents(tmp_path)

    def write_batch():
        with reader.batch() as batch:
            batch[b"key"] = b"x"

    with everwrite.open(writer.path, read_only=True) as other:
        assert other[b"key"] == b"second"
    reader.refresh()
    for write in (
        lambda: reader.put(b"key", b"x"),
        lambda: reader.delete(b"key"),
        lambda: reader.pop(b"key"),
        lambda: reader.update({b"key": b"x"}),
        lambda: reader.expire(b"key", 5),
        lambda: reader.counter(b"counter").increment(),
        lambda: reader.set(b"set").add(b"b"),
        lambda: reader.apply(b""),
        lambda: next(reader.changes({})),
        lambda: reader.backup(tmp_path / "backup"),
        lambda: everwrite.sync(writer, reader),
        write_batch,
        *(reader.clear, reader.compact, reader.collect, reader.report, reader.watch, reader.verify),
    ):
        with pytest.raises(ReadOnlyError, match="read_only=True"):
            write()
    assert (dict(reader), [*reader.set(b"set")], reader.stats()["read_only"]) == ({b"key": b"second"}, [b"a"], 1)
    reader.close()
    assert contents(tmp_path) == before
    for call in (reader.refresh, reader.snapshot, lambda: reader[b"key"]):
        with pytest.raises(ClosedError):
            call()


def test_an_idle_reader_pins_one_version_of_the_tables_and_no_log(writer, reader):
    writer.compact()
    reader.refresh()
    for number in range(5):
        writer.update({b"key": b"%d" % number, b"filler": bytes(5000)})
        writer.compact()
    assert len([name for name in open_files(writer.path) if name.endswith("(deleted)")]) == 1
    assert reader[b"key"] == b"first"
    reader.refresh()
    assert reader[b"key"] == b"4"
    assert not [name for name in open_files(writer.path) if name.endswith("(deleted)")]


def test_an_open_scan_and_many_snapshots_survive_refreshes(writer, reader):
    writer.update({b"%04d" % number: b"" for number in range(600)})
    reader.refresh()
    scan, seen = reader.scan(b"0", values=False), []
    for number in range(100):
        seen += [next(scan) for _ in range(6)]
        writer[b"key"] = b"%d" % number
        if number == 10:
            writer.compact()
        reader.refresh()
        with reader.snapshot() as then:
            assert then[b"key"] == b"%d" % number
    assert seen == [b"%04d" % number for number in range(600)]
    assert reader.stats()["frozen"] < 70


def test_a_state_that_was_logged_in_pieces_is_joined(writer, reader, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.replica.log.frames.PIECE_BYTES", 1000)
    with open_store(7) as peer:
        peer.set(b"large").add(*(b"%d" % number for number in range(2000)))
        peer.compact()
        send_changes(peer, writer)
    reader.refresh()
    assert len(reader.set(b"large")) == 2000


def test_an_unfinished_frame_ends_the_log_and_damage_is_reported(writer, reader):
    position = writer.stats()["log_end"]
    writer[b"key"] = b"second"
    byte = overwrite_log(writer, position + 25, b"\xff")
    with everwrite.open(writer.path, read_only=True) as early:
        assert early[b"key"] == b"first"

    writer.durable_vector_now()
    writer[b"key"] = b"third"  # its frame proves that the one before it was durable
    with pytest.raises(CorruptionError):
        everwrite.open(writer.path, read_only=True)
    with pytest.raises(CorruptionError):
        reader.refresh()
    with pytest.raises(StorageError, match="the last refresh failed"):
        reader[b"key"]

    overwrite_log(writer, position + 25, byte)
    reader.refresh()
    assert reader[b"key"] == b"third"


def test_a_backup_can_be_read_and_stays_one(writer, tmp_path):
    writer.backup(tmp_path / "backup")
    with everwrite.open(tmp_path / "backup", read_only=True) as backup:
        assert dict(backup) == {b"key": b"first"}
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")


def test_a_replaced_directory_is_not_mistaken_for_the_store(writer, reader):
    writer.close()
    shutil.rmtree(writer.path)
    everwrite.open(writer.path).close()
    with pytest.raises(StorageError, match="was replaced"):
        reader.refresh()


def test_opening_explains_what_is_wrong(writer, tmp_path):
    with pytest.raises(LockedError, match=r"read_only=True.*everwrite serve"):
        everwrite.open(writer.path)
    with pytest.raises(StorageError, match="no store here"):
        everwrite.open(tmp_path / "missing", read_only=True)
    assert not (tmp_path / "missing").exists()
    with pytest.raises(ConfigError, match="refresh_ms"):
        everwrite.open(writer.path, read_only=True, refresh_ms=0)
    Path(writer.path, "ring").touch()
    with pytest.raises(ConfigError, match="belongs to a node"):
        everwrite.open(writer.path, read_only=True)
