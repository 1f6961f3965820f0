"""A three-command transaction on one node, beside redis-server at the same durability."""

from __future__ import annotations

import argparse
import random
import selectors
import socket
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, redis_server
from bench.node.servers import CLIENTS, DURABILITIES, PIPELINES, VALUE_BYTES

# MULTI, three times QUEUED, the head of the array, and its elements.
REPLY_LINES = 8
PAYLOADS = 4096


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def transaction(keys: int) -> bytes:
    """SET, INCR and HSET of three keys."""
    number, value = random.randrange(keys), b"x" * VALUE_BYTES
    commands = [(b"SET", b"key:%d" % number, value), (b"INCR", b"count:%d" % number)]
    commands.append((b"HSET", b"hash:%d" % number, b"field", value))
    return b"".join(encode(*words) for words in [(b"MULTI",), *commands, (b"EXEC",)])


def measure(server: Server, payloads: list[bytes], depth: int, seconds: float) -> tuple[float, float]:
    """Transactions per second, and the server's CPU microseconds for each."""
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        connections = [stack.enter_context(socket.create_connection((HOST, server.port))) for _ in range(CLIENTS)]
        began, cpu, done = time.monotonic(), cpu_seconds(server.pid), 0
        lacking = dict.fromkeys(connections, depth * REPLY_LINES)
        for connection in connections:
            connection.sendall(random.choice(payloads))
            selector.register(connection, selectors.EVENT_READ, connection)
        while selector.get_map():
            for ready, _ in selector.select():
                replies = ready.data.recv(1 << 16)
                if not replies or b"-" in replies:
                    raise RuntimeError(f"{server.name} replied {replies[:200]!r}")
                lacking[ready.data] -= replies.count(b"\n")
                if lacking[ready.data]:
                    continue
                done += depth
                if time.monotonic() - began > seconds:
                    selector.unregister(ready.data)
                else:
                    lacking[ready.data] = depth * REPLY_LINES
                    ready.data.sendall(random.choice(payloads))
        return done / (time.monotonic() - began), (cpu_seconds(server.pid) - cpu) / done * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--durability", choices=DURABILITIES, default="os")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="length of one measurement")
    parser.add_argument("--keys", type=int, default=100_000, help="number of different keys of each type")
    arguments = parser.parse_args()
    theirs, ours = DURABILITIES[arguments.durability]
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        print(*(f"{name}: {value}" for name, value in environment(folders[0]).items()), sep="\n")
        servers = [stack.enter_context(redis_server(folders[0], *theirs))]
        servers.append(stack.enter_context(everwrite(folders[1], *ours)))
        print("\n| depth | redis /s | everwrite /s | ratio | redis CPU us | everwrite CPU us |\n" + "|---" * 6 + "|")
        for depth in PIPELINES:
            payloads = [b"".join(transaction(arguments.keys) for _ in range(depth)) for _ in range(PAYLOADS)]
            rounds = [
                [figure for server in servers for figure in measure(server, payloads, depth, arguments.seconds)]
                for _ in range(arguments.rounds)
            ]
            base, base_cpu, rate, cpu = map(statistics.median, zip(*rounds, strict=True))
            print(f"| {depth} | {base:,.0f} | {rate:,.0f} | {rate / base:.2f} | {base_cpu:.1f} | {cpu:.1f} |")


if __name__ == "__main__":
    main()
