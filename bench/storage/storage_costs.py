"""What a store costs in disk space, writes, memory and restart time, observed from outside its process."""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from bench.harness.bulk_writes import KEY_DIGITS, load
from bench.harness.page_cache import TABLE_SUFFIXES, evict
from bench.harness.processes import HOST, Server, cpu_seconds, everwrite, peer_server, running_node
from bench.node.servers import run_benchmark
from bench.tools.backups import seconds_of
from tests.cluster.processes import client
from tests.support import eventually

VALUE_BYTES = 2000
ENTRY_BYTES = len("key:") + KEY_DIGITS + VALUE_BYTES
READS = 200_000
SAMPLE_SECONDS = 0.1
# Longer than the interval at which a node looks for garbage.
IDLE_SECONDS = 4.0
IDLE_BYTES_MAX = 1 << 20
STOP_SECONDS = 120

Costs = dict[str, tuple[float, str]]  # by figure, its value and unit


@dataclass
class Usage:
    """What a server has used during one phase."""

    seconds: float = 0
    written_mb: float = 0
    temporary_mb: float = 0
    peak_tables_mb: float = 0
    peak_disk_mb: float = 0
    peak_resident_mb: float = 0


def memory_options(memory_bytes: int) -> tuple[list[str], list[str]]:
    """A node's defaults under a cgroup with this limit, as options of Everwrite and of Kvrocks."""
    memtable_mib, cache_mib = (max(1, memory_bytes // share >> 20) for share in (16, 8))
    theirs = ["--rocksdb.write_buffer_size", str(memtable_mib), "--rocksdb.block_cache_size", str(cache_mib)]
    return [f"--memtable-bytes={memtable_mib}MiB", f"--block-cache-bytes={cache_mib}MiB"], theirs


def _disk_mb(pid: int, directory: Path) -> tuple[float, float]:
    """The space of the table files and of all files, including deleted ones that are still open."""
    names = {f"{folder}/{name}": name for folder, _, files in os.walk(directory) for name in files}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if (target := link.readlink()).name.endswith(" (deleted)") and target.is_relative_to(directory):
                names[str(link)] = target.name
    tables = total = 0
    for path, name in names.items():
        with suppress(FileNotFoundError):
            size = Path(path).stat().st_blocks * 512
            total += size
            tables += size * any(suffix in name for suffix in TABLE_SUFFIXES)
    return tables / 1e6, total / 1e6


def _written_once_idle(process: psutil.Process) -> int:
    while True:
        before = process.io_counters().write_bytes
        time.sleep(IDLE_SECONDS)
        if (written := process.io_counters().write_bytes) - before <= IDLE_BYTES_MAX:
            return int(written)


@contextmanager
def _observed(pid: int, directory: Path) -> Iterator[Usage]:
    """The usage during the block and the compactions that follow it."""
    process, usage, stop = psutil.Process(pid), Usage(), threading.Event()

    def sample() -> None:
        while not stop.wait(SAMPLE_SECONDS):
            tables_mb, disk_mb = _disk_mb(pid, directory.resolve())
            usage.peak_tables_mb = max(usage.peak_tables_mb, tables_mb)
            usage.temporary_mb = max(usage.temporary_mb, usage.peak_tables_mb - tables_mb)
            usage.peak_disk_mb = max(usage.peak_disk_mb, disk_mb)
            usage.peak_resident_mb = max(usage.peak_resident_mb, process.memory_info().rss / 1e6)

    began, before = time.monotonic(), process.io_counters().write_bytes
    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample)
        try:
            yield usage
            usage.seconds = time.monotonic() - began
            usage.written_mb = (_written_once_idle(process) - before) / 1e6
        finally:
            stop.set()
        sampling.result()


def _middle_key(data_bytes: int) -> str:
    return f"key:{data_bytes // ENTRY_BYTES // 2:0{KEY_DIGITS}}"


def _costs(start: Callable[[], AbstractContextManager[Server]], directory: Path, data_bytes: int) -> Costs:
    keys, data_mb = data_bytes // ENTRY_BYTES, data_bytes / 1e6
    with start() as server:
        with _observed(server.pid, directory) as usage:
            load(server.port, keys, VALUE_BYTES)
        if usage.written_mb < data_mb:
            sys.exit(f"the kernel does not count writes to {directory}: use --data with a directory on a disk")
        costs = {
            "load": (data_mb / usage.seconds, "MB/s"),
            "CPU of the load": (cpu_seconds(server.pid), "s"),
            "write amplification": (usage.written_mb / data_mb, "x"),
            "temporary space of the load": (usage.temporary_mb, "MB"),
            "peak disk space of the load": (usage.peak_disk_mb, "MB"),
            "peak resident memory of the load": (usage.peak_resident_mb, "MB"),
        }
        psutil.Process(server.pid).kill()

    @contextmanager
    def restarted(signal_name: str) -> Iterator[Server]:
        evict(directory)
        began = time.monotonic()
        with start() as server:
            with client(server.port) as connection:
                if connection.get(_middle_key(data_bytes)) is None:
                    raise RuntimeError(f"{server.name} has lost a key after {signal_name}")
            costs[f"restart after {signal_name}"] = time.monotonic() - began, "s"
            yield server

    with restarted("SIGKILL") as server:
        process = psutil.Process(server.pid)
        process.terminate()
        eventually(lambda: process.status() == psutil.STATUS_ZOMBIE, seconds=STOP_SECONDS, what="the server exits")
    with restarted("SIGTERM") as server:
        run_benchmark(server, "GET", 16, min(READS, keys), keys)
        costs["resident memory after reads"] = psutil.Process(server.pid).memory_info().rss / 1e6, "MB"
    print(server.name, *(f"{name} {value:.2f} {unit};" for name, (value, unit) in costs.items()), file=sys.stderr)
    return costs


def everwrite_costs(directory: Path, data_bytes: int, options: Sequence[str]) -> tuple[Costs, Usage]:
    """The costs of one node, and of erasing one of its keys. Removes `directory`."""
    options = ["--durability=os", *options]
    costs = _costs(lambda: everwrite(directory, *options), directory, data_bytes)
    with running_node(directory, *options) as node:
        _written_once_idle(node.process)
        with _observed(node.process.pid, directory) as erasure:
            seconds_of(directory, "erase", _middle_key(data_bytes), f"--node={HOST}:{node.http_port}", "--wait=1h")
    print(f"everwrite erase: {erasure}", file=sys.stderr)
    shutil.rmtree(directory)
    return costs, erasure


def kvrocks_costs(directory: Path, data_bytes: int, options: Sequence[str]) -> Costs:
    """The costs of Kvrocks with the options of `memory_options`. Removes `directory`."""
    # By default it archives 16 GiB of WAL, and its base level is as large as four memtables of the default size.
    level_bytes = 4 * int(options[options.index("--rocksdb.write_buffer_size") + 1]) << 20
    options = [*options, "--rocksdb.wal_ttl_seconds", "0", "--rocksdb.wal_size_limit_mb", "0"]
    options += ["--rocksdb.max_bytes_for_level_base", str(level_bytes)]
    costs = _costs(lambda: peer_server("kvrocks", directory, *options), directory, data_bytes)
    shutil.rmtree(directory)
    return costs
