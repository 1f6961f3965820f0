"""SETs with incompressible values. redis-benchmark repeats one value, which table files compress to nothing."""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack

import numpy as np
from numpy.typing import NDArray

from bench.harness.processes import HOST
from bench.node.servers import CLIENTS, VALUE_BYTES

KEY_DIGITS = 12
# Keys are named as by `redis-benchmark -r`.
HEAD = b"*3\r\n$3\r\nSET\r\n$%d\r\nkey:" % (4 + KEY_DIGITS)
REPLY = b"+OK\r\n"
CHUNK_BYTES = 2 << 20
LOAD_CLIENTS = 4
LOAD_PIPELINE = 512


def load(port: int, keys: int, value_bytes: int = VALUE_BYTES) -> float:
    """Write each of `keys` keys once, in random order. Returns the writes per second."""
    return _send(port, np.random.default_rng(0).permutation(keys), LOAD_CLIENTS, LOAD_PIPELINE, value_bytes)


def overwrite(port: int, keys: int, requests: int, pipeline: int) -> float:
    """Send `requests` SETs of random ones of `keys` keys. Returns the writes per second."""
    return _send(port, np.random.default_rng().integers(keys, size=requests), CLIENTS, pipeline, VALUE_BYTES)


def _batches(numbers: NDArray[np.int64], pipeline: int, value_bytes: int) -> Iterator[NDArray[np.uint8]]:
    """Batches with one command per row. Each is valid until the next is taken."""
    template = HEAD + bytes(KEY_DIGITS) + b"\r\n$%d\r\n" % value_bytes + bytes(value_bytes) + b"\r\n"
    commands = max(1, CHUNK_BYTES // len(template) // pipeline) * pipeline
    buffer, noise = np.tile(np.frombuffer(template, np.uint8), (commands, 1)), np.random.SFC64()
    for first in range(0, len(numbers), commands):
        chunk = numbers[first : first + commands]
        rows = buffer[: len(chunk)]
        rows[:, len(HEAD) : len(HEAD) + KEY_DIGITS] = chunk[:, None] // 10 ** np.arange(KEY_DIGITS)[::-1] % 10 + 48
        values = noise.random_raw((len(chunk), value_bytes // 8 + 1)).view(np.uint8)
        rows[:, -2 - value_bytes : -2] = values[:, :value_bytes]
        yield from (rows[at : at + pipeline] for at in range(0, len(rows), pipeline))


def _send(port: int, numbers: NDArray[np.int64], clients: int, pipeline: int, value_bytes: int) -> float:
    """Keep one batch in flight on each connection. Raises RuntimeError on any reply but OK."""
    batches = _batches(numbers, pipeline, value_bytes)
    awaited_bytes: dict[socket.socket, int] = {}
    with ExitStack() as stack, selectors.DefaultSelector() as selector:

        def send_next(connection: socket.socket) -> None:
            if (batch := next(batches, None)) is not None:
                awaited_bytes[connection] = len(batch) * len(REPLY)
                connection.sendall(batch.data)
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
