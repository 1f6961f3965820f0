"""Limits the page cache that a server's files get, without the privileges that a cgroup needs."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

TRIM_SECONDS = 0.05
TABLE_SUFFIXES = (".table", ".sst")


def evict(directory: Path) -> None:
    """Drop the files of a stopped server from the page cache."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def limited_memory(pid: int, directory: Path, memory_bytes: int) -> Iterator[None]:
    """Keep the process's resident memory and the cached part of its table files within `memory_bytes`.

    The same share of each file may stay cached. Uniform reads hit it as often as they would hit an LRU cache of that
    size. It is the end of the file, where the index is.
    """
    stop = threading.Event()

    def trim() -> None:
        sizes = {}
        for path in directory.rglob("*"):
            with suppress(FileNotFoundError):
                if path.suffix in TABLE_SUFFIXES:
                    sizes[path] = path.stat().st_size
        spare_bytes = max(0, memory_bytes - psutil.Process(pid).memory_info().rss)
        evicted_share = 1 - spare_bytes / max(1, sum(sizes.values()))
        for path, size in sizes.items():
            with suppress(FileNotFoundError), path.open("rb") as file:
                if (length := int(size * evicted_share)) > 0:
                    os.posix_fadvise(file.fileno(), 0, length, os.POSIX_FADV_DONTNEED)

    def keep_trimming() -> None:
        while not stop.wait(TRIM_SECONDS):
            trim()

    trim()
    thread = threading.Thread(target=keep_trimming)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def emptied_when_full(pid: int, directory: Path, spare_bytes: int) -> Iterator[None]:
    """Drop the table files from the page cache, at first and whenever the process has read `spare_bytes` since.

    This suits skewed reads, whose hot pages come back at once. It hits less often than an LRU cache of that size.
    """
    stop, process = threading.Event(), psutil.Process(pid)

    def empty() -> int:
        for path in directory.rglob("*"):
            with suppress(FileNotFoundError):
                if path.suffix in TABLE_SUFFIXES:
                    with path.open("rb") as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return int(process.io_counters().read_bytes)

    def keep_emptying(read_bytes: int) -> None:
        while not stop.wait(TRIM_SECONDS):
            if process.io_counters().read_bytes - read_bytes >= spare_bytes:
                read_bytes = empty()

    thread = threading.Thread(target=keep_emptying, args=(empty(),))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
