"""Recorded replies of Redis 7.4, with which the differential tests compare where it is not installed.

A test's recording holds the replies in the order in which it reads them, and a checksum of its requests and of the
replies that it compares. A run against the real server must arrive at the same checksum. Tests that only soak, or that
need the process itself, have no recording.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import msgpack
import pytest
import zstandard

from tests.cluster.processes import lacks
from tests.support import ROOT, eventually
from tests.support.differential import NO_REDIS, VERSION, Redis
from tests.support.sampling import SOAK
from tests.support.serving import Peer

FOLDER = ROOT / "tests" / "recordings"
SUFFIX = ".msgpack.zst"


class Recording(NamedTuple):
    checksum: int
    replies: list[bytes]


# Set while recording: the new recordings by file and test name.
RECORDED = pytest.StashKey[dict[Path, dict[str, Recording]]]()


def file_of(module: Path) -> Path:
    """The file with the recordings of a test module."""
    return FOLDER / f"{module.parent.name}.{module.stem}{SUFFIX}"


@lru_cache(maxsize=1)
def load(file: Path) -> dict[str, Recording]:
    """The recordings in a file by test name; none if it does not exist."""
    entries = msgpack.unpackb(zstandard.decompress(file.read_bytes())) if file.exists() else {}
    return {name: Recording(*entry) for name, entry in entries.items()}


def save(file: Path, recordings: dict[str, Recording]) -> None:
    file.write_bytes(zstandard.compress(msgpack.packb(recordings), 19))


class Reference(Redis):
    """Redis as one test sees it: the `real` server, or else a replay of `recording`."""

    def __init__(self, real: Redis | None, recording: Recording | None) -> None:
        self.real = real
        self.recording = recording
        self.version = real.version if real else VERSION
        self.replayable = self.version[:2] == VERSION
        self.replies: list[bytes] = []
        self.checksum = 0
        self.passed = False

    @property
    def port(self) -> int:
        return self.require_real().port

    def require_real(self) -> Redis:
        """The real server, for a test that cannot be replayed."""
        self.replayable = False
        return self.real or lacks(NO_REDIS)

    def connect(self) -> Peer:
        return _Connection(self)

    def note(self, data: bytes) -> None:
        self.checksum = zlib.crc32(data, self.checksum)

    @contextmanager
    def varying(self) -> Iterator[None]:
        """Leave out of the checksum requests that quote a reply that differs between runs, such as a client ID."""
        checksum = self.checksum
        yield
        self.checksum = checksum

    def eventually(self, condition: Callable[[], object]) -> None:
        """Poll with a condition that asks Redis. Only the last attempt is recorded, and it is replayed to each."""
        count, checksum = len(self.replies), self.checksum

        def attempt() -> object:
            del self.replies[count:]
            self.checksum = checksum
            return condition()

        eventually(attempt)


class _Connection(Peer):
    def __init__(self, reference: Reference) -> None:
        self._reference = reference
        if reference.real:
            super().__init__(reference.real.port)

    def __exit__(self, *error: object) -> None:
        if self._reference.real:
            super().__exit__(*error)

    def send(self, data: bytes) -> None:
        self._reference.note(data)
        if self._reference.real:
            super().send(data)

    def reply(self) -> bytes:
        reference, position = self._reference, len(self._reference.replies)
        if reference.real:
            reply = super().reply()
        else:
            assert position < len(reference.recording.replies), "the recording has no more replies"
            reply = reference.recording.replies[position]
        reference.replies.append(reply)
        return reply


def how_to_record(test: pytest.Item) -> str:
    return f"If the test has changed, run `python -m tests.recordings {test.path.relative_to(ROOT)}`."


@contextmanager
def reference_for(test: pytest.Item, real: Redis | None) -> Iterator[Reference]:
    """The reference of a test. If the test passes, its recording is checked, or replaced while recording."""
    file, sampled = file_of(test.path), not (SOAK or test.get_closest_marker("soak"))
    recording = load(file).get(test.name) if sampled else None
    reference = Reference(real, recording)
    if not sampled or not (real or recording):
        reference.require_real()
    yield reference
    if not (reference.passed and reference.replayable):
        return
    if RECORDED in test.config.stash:
        test.config.stash[RECORDED][file][test.name] = Recording(reference.checksum, reference.replies)
    elif recording is None or recording.checksum != reference.checksum:
        pytest.fail(f"The requests or Redis's replies differ from the recording. {how_to_record(test)}", pytrace=False)
