"""Loopback ports for servers that bind them later, or again after a restart.

A port that the kernel picks (`bind` to 0) can go to any outgoing connection once it is closed, and can be picked
twice. These ports lie below the ephemeral range, and are reserved against all test processes of the user.
"""

from __future__ import annotations

import errno
import fcntl
import os
import random
import socket
import tempfile
import threading
from collections import deque
from collections.abc import Sequence
from functools import cache
from pathlib import Path

HOST = "127.0.0.1"
BASE_PORTS = range(12_000, 32_000, 10)
# Callers never release a port, so the oldest reservations lapse. This covers several labs.
RESERVED_MAX = 400

_reserved: deque[int] = deque()
_mutex = threading.Lock()
# Not the global generator, which Hypothesis seeds alike in all processes.
_random = random.SystemRandom()


@cache
def _lock_file() -> int:
    """A lock on byte N of this file reserves port N, at most until the process exits."""
    path = Path(tempfile.gettempdir()) / f"everwrite-test-ports-{os.getuid()}.lock"
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def _lock(port: int) -> bool:
    try:
        fcntl.lockf(_lock_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EAGAIN):
            raise
        return False
    return True


def _unlock(port: int) -> None:
    fcntl.lockf(_lock_file(), fcntl.LOCK_UN, 1, port)


def is_free(port: int) -> bool:
    """Whether nothing is bound to the port, by TCP or UDP."""
    with socket.socket() as stream, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            stream.bind((HOST, port))
            datagrams.bind((HOST, port))
        except OSError:
            return False
        return True


def _reserve(ports: Sequence[int]) -> bool:
    """Reserve all of the ports or none."""
    if any(port in _reserved for port in ports):
        return False
    # Lock before probing: a probe must not occupy a port that another process is about to bind.
    if not all(_lock(port) and is_free(port) for port in ports):
        for port in ports:
            _unlock(port)
        return False
    _reserved.extend(ports)
    while len(_reserved) > RESERVED_MAX:
        _unlock(_reserved.popleft())
    return True


def free_base(offsets: Sequence[int]) -> int:
    """Reserve the ports at these offsets from a base port, and return the base."""
    with _mutex:
        for base in _random.sample(BASE_PORTS, len(BASE_PORTS)):
            if _reserve([base + offset for offset in offsets]):
                return base
    raise AssertionError(f"no base port in {BASE_PORTS} has {len(offsets)} free ports")


def free_port() -> int:
    """Reserve one port."""
    # Nodes and labs use the offsets 1 to 3; single ports must not fragment those.
    return free_base([5]) + 5
