"""`everwrite import` of an RDB file beside `redis-cli --pipe` with the same data, and the importer's peak memory.

Each run loads a new node with default settings. The time includes the start of the command.

    python -m bench.tools.importing
    python -m bench.tools.importing --data strings --keys 1000000 10000000 --memory
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import hiredis
import psutil

from bench.harness.processes import HOST, everwrite, program, redis_server
from tests.cluster.processes import client

KEYS = {"strings": 1_000_000, "mixed": 300_000}
EXPIRY_MS = b"9000000000000"


def commands(data: str, keys: int) -> Iterator[tuple[bytes, ...]]:
    """Strings of 32 bytes. Mixed: of ten keys, four are strings, two have a TTL, and four are collections of ten."""
    for number in range(keys):
        key, value, kind = b"key:%09d" % number, b"%032x" % (number * 0x9E3779B97F4A7C15F39CC060 % 16**32), number % 10
        if data == "strings" or kind < 4:
            yield b"SET", key, value
        elif kind < 6:
            yield b"SET", key, value, b"PXAT", EXPIRY_MS
        elif kind < 8:
            pairs = (word for at in range(10) for word in (b"%d" % at, value[at : at + 16]))
            yield b"HSET" if kind == 6 else b"ZADD", key, *pairs
        else:
            yield b"RPUSH" if kind == 8 else b"SADD", key, *(value[at : at + 16] for at in range(10))


def timed(command: list[str], source: Path) -> tuple[float, int]:
    """The seconds and the peak resident bytes of a command that reads `source`."""
    started, peak = time.perf_counter(), 0
    with source.open("rb") as file, psutil.Popen(command, stdin=file, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(psutil.Error):
                peak = max(peak, process.memory_info().rss)
            time.sleep(0.02)
    if process.returncode:
        sys.exit(f"{command[0]} has failed")
    return time.perf_counter() - started, peak


def pipe(port: int) -> list[str]:
    return [program("redis-cli"), "-h", HOST, "-p", str(port), "--pipe"]


def load(folder: Path, keys: int, *, piped: bool) -> tuple[float, int]:
    """Load the data in `folder` into a new node."""
    with tempfile.TemporaryDirectory(dir=folder) as data, everwrite(Path(data)) as node:
        url = f"redis://{HOST}:{node.port}"
        command = [sys.executable, "-m", "everwrite", "import", str(folder / "dump.rdb"), "--to", url]
        result = timed(pipe(node.port) if piped else command, folder / "commands")
        with client(node.port) as connection:
            assert connection.dbsize() == keys
        return result


def measure(folder: Path, data: str, keys: int, rounds: int, memory_only: bool) -> None:
    with (folder / "commands").open("wb") as file:
        file.writelines(map(hiredis.pack_command, commands(data, keys)))
    with redis_server(folder, "--save", "") as redis, client(redis.port) as connection:
        timed(pipe(redis.port), folder / "commands")
        connection.save()
    piped, imported = [], []
    for _ in range(rounds):
        piped += [] if memory_only else [load(folder, keys, piped=True)[0]]
        imported.append(load(folder, keys, piped=False))
    rate = keys / statistics.median(seconds for seconds, _ in imported)
    pipe_rate = keys / statistics.median(piped) if piped else float("nan")
    memory = max(peak for _, peak in imported) / 2**20
    print(f"| {data} | {keys:,} | {pipe_rate:,.0f} | {rate:,.0f} | {rate / pipe_rate:.2f} | {memory:.0f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", nargs="+", choices=list(KEYS), default=list(KEYS))
    parser.add_argument("--keys", nargs="+", type=int, help=f"default: {KEYS}")
    parser.add_argument("--rounds", type=int, default=3, help="the median is shown")
    parser.add_argument("--memory", action="store_true", help="one round, without redis-cli")
    options = parser.parse_args()
    print("| Data | Keys | `--pipe`, keys/s | `import`, keys/s | Ratio | Importer's memory, MiB |\n" + "|---" * 6 + "|")
    for data in options.data:
        for keys in options.keys or [KEYS[data]]:
            with tempfile.TemporaryDirectory() as folder:
                measure(Path(folder), data, keys, 1 if options.memory else options.rounds, options.memory)


if __name__ == "__main__":
    main()
