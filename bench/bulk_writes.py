"""SETs with incompressible values. redis-benchmark repeats one value, which table files compress to nothing."""

from __future__ import annotations

import os
import selectors
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack

import numpy as np
from numpy.typing import NDArray
from processes import HOST
from servers import CLIENTS, VALUE_BYTES

KEY_DIGITS = 12
# Keys are named as by `redis-benchmark -r`.
HEAD = b"*3\r\n$3\r\nSET\r\n$%d\r\nkey:" % (4 + KEY_DIGITS)
TEMPLATE = HEAD + bytes(KEY_DIGITS) + b"\r\n$%d\r\n" % VALUE_BYTES + bytes(VALUE_BYTES) + b"\r\n"
REPLY = b"+OK\r\n"
CHUNK_COMMANDS = 1 << 14
LOAD_CLIENTS = 4
LOAD_PIPELINE = 512


def load(port: int, keys: int) -> float:
    """Write each of `keys` keys once, in random order. Returns the writes per second."""
    return _send(port, np.random.default_rng(0).permutation(keys), LOAD_CLIENTS, LOAD_PIPELINE)


def overwrite(port: int, keys: int, requests: int, pipeline: int) -> float:
    """Send `requests` SETs of random ones of `keys` keys. Returns the writes per second."""
    return _send(port, np.random.default_rng().integers(keys, size=requests), CLIENTS, pipeline)


def _batches(numbers: NDArray[np.int64], pipeline: int) -> Iterator[bytes]:
    for first in range(0, len(numbers), CHUNK_COMMANDS):
        chunk = numbers[first : first + CHUNK_COMMANDS]
        rows = np.tile(np.frombuffer(TEMPLATE, np.uint8), (len(chunk), 1))
        rows[:, len(HEAD) : len(HEAD) + KEY_DIGITS] = chunk[:, None] // 10 ** np.arange(KEY_DIGITS)[::-1] % 10 + 48
        values = np.frombuffer(os.urandom(len(chunk) * VALUE_BYTES), np.uint8)
        rows[:, -2 - VALUE_BYTES : -2] = values.reshape(-1, VALUE_BYTES)
        text, step = rows.tobytes(), pipeline * len(TEMPLATE)
        yield from (text[at : at + step] for at in range(0, len(text), step))


def _send(port: int, numbers: NDArray[np.int64], clients: int, pipeline: int) -> float:
    """Keep one batch in flight on each connection. Raises RuntimeError on any reply but OK."""
    batches = _batches(numbers, pipeline)
    awaited_bytes: dict[socket.socket, int] = {}
    with ExitStack() as stack, selectors.DefaultSelector() as selector:

        def send_next(connection: socket.socket) -> None:
            if batch := next(batches, None):
                awaited_bytes[connection] = len(batch) // len(TEMPLATE) * len(REPLY)
                connection.sendall(batch)
            else:
                selector.unregister(connection)

        connections = [stack.enter_context(socket.create_connection((HOST, port))) for _ in range(clients)]
        began = time.monotonic()
        for connection in connections:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(connection, selectors.EVENT_READ, connection)
            send_next(connection)
        while selector.get_map():
            for ready, _ in selector.select():
                received = ready.data.recv(1 << 16)
                if not received or b"-" in received:
                    raise RuntimeError(f"SET failed: {received[received.find(b'-') :][:200]!r}")
                awaited_bytes[ready.data] -= len(received)
                if not awaited_bytes[ready.data]:
                    send_next(ready.data)
        return len(numbers) / (time.monotonic() - began)
