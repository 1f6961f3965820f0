"""The bytes that `everwrite export --follow` sends to Redis for each kind of write, beside those of a Redis replica.

Each row sends the same writes, at a steady rate, to a node and to a Redis with a replica. For JSON, the target is a
second node, and the replica's bytes are those of the commands, which RedisJSON replicates as they are.

    python -m bench.tools.export_traffic
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.harness.processes import HOST, everwrite, redis_server
from everwrite.server.tools.transfer.connection import Connection, Endpoint, pack
from tests.cluster.processes import Background, client
from tests.support import eventually

BATCH = 20
ELEMENTS = 10_000
VALUE = "v" * 100
# The command for the nth write. The first ELEMENTS of each come before the measurement.
WRITES: dict[str, Callable[[int], str]] = {
    "`SET`": lambda n: f"SET string:{n % ELEMENTS} {VALUE}",
    "`INCR`": lambda n: f"INCR count:{n % ELEMENTS}",
    "`SETBIT`, 1 MB": lambda n: f"SETBIT bits {n * 7919 % 8_000_000} 1",
    "`APPEND`, 1 MB": lambda n: f"APPEND text {VALUE}",
    "`EXPIRE`, 1 kB": lambda n: f"EXPIRE page:{n % 999} 9000" if n >= 999 else f"SET page:{n} {VALUE * 10} EX 9000",
    "`PFADD`": lambda n: f"PFADD sketch user:{n}",
    "`HSET`": lambda n: f"HSET hash {n % ELEMENTS} {n}{VALUE}",
    "`EXPIRE`, hash of 10": lambda n: (
        f"EXPIRE cart:{n % 999} 9000" if n >= ELEMENTS else f"HSET cart:{n % 999} {n // 999} {VALUE}"
    ),
    "`SADD`": lambda n: f"SADD set member:{n}",
    "`ZINCRBY`": lambda n: f"ZINCRBY board 1 member:{n % ELEMENTS}",
    "`LPUSH`, `RPOP`": lambda n: "RPOP queue" if n >= ELEMENTS and n % 2 else f"LPUSH queue {VALUE}",
    "`XADD`": lambda n: f"XADD log * f {VALUE}",
}
ITEMS = 1000
# The first ITEMS of each come before the measurement.
JSON_WRITES: dict[str, Callable[[int], str]] = {
    "`JSON.SET` of a member": lambda n: f'JSON.SET doc $.members.m{n % ITEMS} "{n}{VALUE}"',
    "`JSON.ARRAPPEND`": lambda n: f'JSON.ARRAPPEND doc $.items "{n}{VALUE}"',
    "`JSON.SET` of an item": lambda n: f'JSON.SET doc $.items[{n * 7919 % ITEMS}] "{n}{VALUE}"',
}


def send(server: Connection, write: Callable[[int], str], numbers: range) -> None:
    for reply in server.pipeline([tuple(write(number).encode().split()) for number in numbers]):
        server.checked(reply)


@contextmanager
def exporting(folder: Path, node: Connection, target_port: int) -> Iterator[Callable[[], int]]:
    """Yields a function that waits for the export, and gives the bytes that its target has received."""

    def received_bytes() -> int:
        node.call(b"SET", b"mark", mark := b"%d" % time.monotonic_ns())
        eventually(lambda: copy.get("mark") == mark)
        return int(copy.info("stats")["total_net_input_bytes"])

    arguments = ["export", f"--from={node.endpoint}", f"--to={HOST}:{target_port}", "--follow", "--verify"]
    export = Background(arguments, folder, f"export-{target_port}")
    try:
        eventually(lambda: "following the source" in export.output())
        with client(target_port) as copy:
            yield received_bytes
        assert export.stop(signal.SIGINT) == 0, export.output()
    finally:
        export.end()


def pace(servers: list[Connection], write: Callable[[int], str], numbers: range, rate: int) -> None:
    started = time.monotonic()
    for first in range(0, len(numbers), BATCH):
        time.sleep(max(started + first / rate - time.monotonic(), 0))
        for server in servers:
            send(server, write, numbers[first : first + BATCH])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=2000, help="writes per second")
    parser.add_argument("--seconds", type=float, default=2)
    options = parser.parse_args()
    count = int(options.rate * options.seconds)

    def show(label: str, replica: int, exported: int) -> None:
        print(f"| {label} | {replica / count:.0f} | {exported / count:.0f} | {exported / replica:.1f} |", flush=True)

    print("| Write | Replica, bytes | Export, bytes | Ratio |\n" + "|---" * 4 + "|")
    with (
        tempfile.TemporaryDirectory() as name,
        everwrite(folder := Path(name)) as node,
        Connection(Endpoint(HOST, node.port), print) as ours,
    ):
        with (
            redis_server(folder, "--save", "") as target,
            redis_server(folder, "--save", "", "--repl-diskless-sync-delay", "0") as primary,
            redis_server(folder, "--save", "", "--replicaof", HOST, str(primary.port), "--dbfilename", "replica.rdb"),
            Connection(Endpoint(HOST, primary.port), print) as peer,
            exporting(folder, ours, target.port) as received_bytes,
        ):
            eventually(lambda: peer.info(b"replication")["connected_slaves"] == "1")
            for label, write in WRITES.items():
                for server in ours, peer:
                    send(server, write, range(ELEMENTS))
                before, offset = received_bytes(), int(peer.info(b"replication")["master_repl_offset"])
                pace([ours, peer], write, range(ELEMENTS, ELEMENTS + count), options.rate)
                show(label, int(peer.info(b"replication")["master_repl_offset"]) - offset, received_bytes() - before)
        ours.call(b"FLUSHALL")
        ours.call(b"JSON.SET", b"doc", b"$", b'{"members":{},"items":[]}')
        (folder / "copy").mkdir()
        with everwrite(folder / "copy") as target, exporting(folder, ours, target.port) as received_bytes:
            for label, write in JSON_WRITES.items():
                send(ours, write, range(ITEMS))
                before, numbers = received_bytes(), range(ITEMS, ITEMS + count)
                pace([ours], write, numbers, options.rate)
                replica = sum(len(pack(tuple(write(number).encode().split()))) for number in numbers)
                show(label, replica, received_bytes() - before)


if __name__ == "__main__":
    main()
