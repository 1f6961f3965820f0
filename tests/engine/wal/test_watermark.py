"""The watermark tells a lost log tail from one that was never synced."""

import pytest

from everwrite.api.database import open_database
from everwrite.errors import CorruptionError
from tests.support.native import MemoryFiles

SEGMENT, WATERMARK = "/data/wal/0000000000000000.log", "/data/wal/synced"


def opened(files, boot=1):
    return open_database("/data", files=files, background=False, boot_id=boot.to_bytes(16))


@pytest.fixture
def killed():
    """The files of a killed store with two writes, and its origin."""
    files = MemoryFiles()
    store = opened(files)
    store[b"first"] = store[b"last"] = b"value"
    files.crash("all")
    return files, store.origin


@pytest.mark.slow
def test_a_truncation_at_any_byte_is_noticed_and_remembered(killed, caplog):
    original, origin = killed
    for size in range(len(original.read_file(SEGMENT).rstrip(b"\0"))):
        files = original.copy()
        with files.open_file(SEGMENT, "write") as file:
            file.truncate(size)
        for _ in range(2):
            with opened(files) as store:
                assert store.damaged_origin == origin, size
    assert "log_tail_damaged" in caplog.text


@pytest.mark.parametrize("torn", [False, True])
@pytest.mark.parametrize("rebooted", [False, True])
def test_bytes_beyond_the_watermark_are_doubted_only_after_a_reboot(killed, torn, rebooted):
    files, origin = killed
    with files.open_file(SEGMENT, "write") as file:
        file.write(1000, b"torn" if torn else b"\0")
    with opened(files, 1 + rebooted) as store:
        assert store.damaged_origin == (origin if torn and rebooted else 0)
        assert store[b"last"] == b"value"


def test_a_damaged_watermark_hides_no_damaged_frame(killed):
    original, origin = killed
    for offset in range(len(original.read_file(WATERMARK))):
        files = original.copy()
        for path, at in (WATERMARK, offset), (SEGMENT, files.read_file(SEGMENT).index(b"last")):
            with files.open_file(path, "write") as file:
                file.write(at, bytes([file.read(at, 1)[0] ^ 1]))
        with opened(files) as store:
            assert store.damaged_origin == origin, offset


def test_a_closed_store_whose_only_segment_is_missing_does_not_open_empty(killed):
    files, _ = killed
    opened(files).close()
    files.remove(SEGMENT)
    with pytest.raises(CorruptionError, match="the log is missing"):
        opened(files)
