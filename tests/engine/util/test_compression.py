"""zstd frames: made and opened by the library's functions and by the package's interface, which must agree."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import zstandard

from everwrite import errors
from everwrite.crdt.batch import STATES, decode_batch, encode_batch
from everwrite.util.compression import Zstd

SAMPLES = [b"", b"a", b"word " * 1_000, random.Random(1).randbytes(5_000), bytes(1 << 20)]


def test_frames_agree_with_the_python_interface() -> None:
    zstd = Zstd()
    for content in SAMPLES:
        assert zstandard.decompress(zstd.frame(content)) == content
        assert zstd.content(zstandard.compress(content), len(content)) == content


def test_damage_is_refused() -> None:
    zstd = Zstd()
    frame = zstd.frame(b"word " * 1_000)
    for broken, size in [(frame, 4_999), (frame, 5_001), (frame[:-1], 5_000), (b"", 5), (b"\x00" * 20, 5)]:
        with pytest.raises(errors.ProtocolError):
            zstd.content(broken, size)
    flipped = bytearray(frame)
    flipped[-5] ^= 0xFF
    with contextlib.suppress(errors.ProtocolError):
        assert len(zstd.content(bytes(flipped), 5_000)) == 5_000


def test_threads_make_and_open_batches_at_the_same_time() -> None:
    def comes_through(seed: int) -> bool:
        body = random.Random(seed).randbytes(100_000).hex().encode()
        return all(decode_batch(encode_batch(STATES, [], 1, body)).body == body for _ in range(50))

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(comes_through, range(8)))
