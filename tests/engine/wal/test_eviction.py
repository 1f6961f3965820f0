"""The older part of the log leaves the page cache."""

import ctypes
import mmap
import os

import pytest

from everwrite.fs.files import PosixFiles
from everwrite.wal.reader import WalReader
from tests.engine.wal.test_wal import opened, rest

MIB = 1 << 20


def cached_bytes(path):
    pages = (ctypes.c_ubyte * (path.stat().st_size // mmap.PAGESIZE + 1))()
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        assert ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(mapped)), pages) == 0
    return sum(page & 1 for page in pages) * mmap.PAGESIZE


@pytest.fixture
def folder(tmp_path):
    with (tmp_path / "probe").open("wb", buffering=0) as file:
        file.write(bytes(MIB))
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if cached_bytes(tmp_path / "probe"):
        pytest.skip("this file system keeps its files in memory")
    return tmp_path / "wal"


@pytest.mark.parametrize("segment_mib", [3, 64])
def test_eviction_keeps_the_end_cached_and_loses_nothing(folder, segment_mib):
    writer = opened(PosixFiles(), str(folder), segment_bytes=segment_mib * MIB).writer
    writer.buffered = True
    payloads = [b"%8d" % number * 4096 for number in range(640)]

    def cached_after(some):
        writer.extend(some)
        writer.make_durable()
        writer.tend()
        return sum(cached_bytes(path) for path in folder.glob("*.log"))

    assert cached_after(payloads[:512]) >= 16 * MIB
    writer.evicts = True
    assert 8 * MIB <= cached_after(payloads[512:]) <= 12 * MIB
    assert rest(WalReader(PosixFiles(), folder, 0), writer.durable) == payloads
    writer.close()
