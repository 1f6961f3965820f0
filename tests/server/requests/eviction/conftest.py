"""Fixtures and helpers of the eviction tests."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from everwrite.replica.store import clock_of
from tests.support import eventually
from tests.support.differential import Word
from tests.support.regions import Region, regions

VALUE = b"v" * 144
# Of a key from `fill`: 8 of its name, the value, and 48.
KEY_BYTES = 200
OOM = b"OOM command not allowed when used memory > 'maxmemory'."


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Region]:
    with regions(tmp_path, 1) as (only,):
        yield only


def info(node: Region, section: str = "memory") -> dict[str, str]:
    return dict(line.split(":", 1) for line in node("info", section).decode().splitlines() if ":" in line)


def used(node: Region) -> int:
    return int(info(node)["used_memory_dataset"])


def limit(node: Region, size: Word, policy: str, scope: str = "") -> None:
    """Set a limit, and wait until the existing keys are counted."""
    assert node("config", "set", f"{scope}maxmemory", size, f"{scope}maxmemory-policy", policy) == b"OK"
    eventually(lambda: info(node)["maxmemory_counting"] == "0")


def names(prefix: str, count: int) -> list[bytes]:
    """Keys of 8 bytes."""
    return [f"{prefix}{number:0{8 - len(prefix)}}".encode() for number in range(count)]


def fill(node: Region, keys: list[bytes], *options: Word) -> None:
    node.pipeline([("set", key, VALUE, *options) for key in keys])


def advance(node: Region, milliseconds: int) -> None:
    """Move the node's clock forward, and stop it there."""
    clock, now_ms = clock_of(node.store), node.store.now_ms() + milliseconds
    clock.simulate(now_ms, now_ms)


def settled_size(node: Region) -> int:
    """The store's number of keys, after a round of the evictions that are due."""
    node.host.call(partial(node.host.eviction.evictor.poll, trims=node.host.trims))
    node("ping")
    return node.store.key_count()
