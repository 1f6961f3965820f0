"""Helpers that more than one test module uses."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from pathlib import Path

import trio

from tests.support.ports import free_port as free_port

ROOT = Path(__file__).resolve().parents[2]
POLL_SECONDS = 0.02


def eventually[T](condition: Callable[[], T], *, seconds: float = 30.0, what: str = "") -> T:
    """Call `condition` until it returns something true, and return that.

    `seconds` is how long to go on before failing: it bounds a hang and is no statement about speed.
    """
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if result:
            return result
        if time.monotonic() > deadline:
            raise AssertionError(f"still not true after {seconds:g} s: {what or condition.__name__}; last: {result!r}")
        time.sleep(POLL_SECONDS)


async def eventually_async[T](condition: Callable[[], T], *, seconds: float = 30.0, what: str = "") -> T:
    """`eventually` for tests that run inside trio: other tasks run between the calls."""
    deadline = trio.current_time() + seconds
    while True:
        result = condition()
        if result:
            return result
        if trio.current_time() > deadline:
            raise AssertionError(f"still not true after {seconds:g} s: {what or condition.__name__}; last: {result!r}")
        await trio.sleep(POLL_SECONDS)


def has_ipv6() -> bool:
    """Whether this machine has a loopback address of it."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def lines_of(path: Path) -> list[str]:
    """The text file's lines, without their ends."""
    return path.read_text(encoding="utf-8").splitlines()
