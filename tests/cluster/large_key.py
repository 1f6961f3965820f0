"""Takes one large stream through every operation that copies a whole key, and watches the processes meanwhile.

Memory is anonymous memory, sampled every 20 ms: the page cache, which also holds temporary files, is not counted.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import redis

from tests.cluster.processes import HOST, Background, Node, Region, http_get

OPERATIONS = ("resync", "backup", "restore", "table repair", "new region", "new node")
OPTIONS = ("--ordering=local", "--memtable-bytes=32MiB", "--block-cache-bytes=32MiB", "--partitions=16")
KEY = "events"
PIPELINE_BYTES = 1 << 20
TIMEOUT_SECONDS = 3600.0


class Figures(NamedTuple):
    """`pause_seconds` is the longest that the target took to answer its liveness probe."""

    source_mb: int
    target_mb: int
    seconds: float
    pause_seconds: float


def anonymous_mb(process: Node | Background) -> int:
    """0 once the process has ended."""
    pid = (process.background if isinstance(process, Node) else process).process.pid
    with suppress(OSError):
        if found := re.search(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return round(int(found[1]) * 1024 / 1e6)
    return 0


class LargeKey:
    """Two regions of one node each. Only `us` has the stream at first, and its log is cut."""

    def __init__(self, folder: Path, us: Region, eu: Region, entries: int, stack: ExitStack) -> None:
        self._folder, self._us, self._eu, self._entries, self._stack = folder, us, eu, entries, stack

    def run(self, operation: str) -> Figures:
        """Run one of `OPERATIONS`, which have to come in their order, until its target has the whole key."""
        figures: Figures = getattr(self, "_" + operation.replace(" ", "_"))(self._us.nodes[0], self._eu.nodes[0])
        return figures

    def _resync(self, source: Node, target: Node) -> Figures:
        return self._watch(source, target.start(), lambda: self._has_key(target))

    def _backup(self, source: Node, _: Node) -> Figures:
        tool = self._start_tool("backup", f"--node={HOST}:{source.http_port}", "backups", "--rate=0")
        return self._watch(tool, source, lambda: _has_succeeded(tool))

    def _restore(self, *_: Node) -> Figures:
        (self._folder / "restored").mkdir()
        target = Node(self._folder / "restored", *OPTIONS)
        self._stack.callback(target.end)
        tool = self._start_tool("restore", "backups", f"--node={HOST}:{target.start().wait_ready().http_port}")
        figures = self._watch(tool, target, lambda: _has_succeeded(tool))
        assert self._length(target) == self._entries
        target.end()
        return figures

    def _table_repair(self, source: Node, target: Node) -> Figures:
        _cut_log(target)
        target.end()
        max((target.folder / "data" / "tables").glob("*.table"), key=lambda path: path.stat().st_size).unlink()
        target.launch()
        figures = self._watch(source, target, lambda: self._has_key(target))
        assert re.search(rb"everwrite_repaired_files_total [1-9]", http_get(target.http_port, "/metrics")[1])
        return figures

    def _new_region(self, source: Node, target: Node) -> Figures:
        target.end()
        shutil.rmtree(target.folder / "data")
        return self._watch(source, target.start(), lambda: self._has_key(target))

    def _new_node(self, source: Node, _: Node) -> Figures:
        target = self._us.join("us-1")
        where, added = f"--node={HOST}:{source.http_port}", f"--add=us-1={HOST}:{target.peer_port}"
        tool = self._start_tool("ring", "apply", where, added, "--wait")
        return self._watch(source, target, lambda: _has_succeeded(tool) and self._has_key(target))

    def _start_tool(self, *arguments: str) -> Background:
        tool = Background([*arguments], self._folder, arguments[0])
        self._stack.callback(tool.end)
        return tool

    def _length(self, node: Node) -> int | None:
        with suppress(redis.RedisError), node.client(single_connection_client=True) as client:
            client.execute_command("EW.CONSISTENCY", "ONE")
            return int(client.xlen(KEY))
        return None

    def _has_key(self, node: Node) -> bool:
        """Whether the node has the stream, and has flushed it."""
        length = self._length(node)
        assert length in (None, 0, self._entries), "a part of the key is visible"
        if not length:
            return False
        store = json.loads(http_get(node.http_port, "/v1/status", seconds=TIMEOUT_SECONDS)[1])["store"]
        return bool(store["keys"] and store["tables"]) and not store["frozen"]

    def _watch(self, source: Node | Background, target: Node, is_done: Callable[[], bool]) -> Figures:
        began, peaks, pause, rounds = time.perf_counter(), [0, 0], 0.0, 0
        while (rounds := rounds + 1) % 10 or not is_done():
            assert time.perf_counter() < began + TIMEOUT_SECONDS
            assert target.background.process.poll() is None, target.background.output()
            peaks = [max(peak, anonymous_mb(each)) for peak, each in zip(peaks, (source, target), strict=True)]
            asked = time.perf_counter()
            # Not PING: an empty node holds its Redis clients for two seconds on purpose.
            if http_get(target.http_port, "/livez", seconds=TIMEOUT_SECONDS)[0] == 200:
                pause = max(pause, time.perf_counter() - asked)
            time.sleep(0.02)
        return Figures(peaks[0], peaks[1], time.perf_counter() - began, pause)


def _has_succeeded(tool: Background) -> bool:
    assert tool.process.poll() in (None, 0), tool.output()
    return tool.process.returncode == 0


def _cut_log(node: Node) -> None:
    with redis.Redis(HOST, node.redis_port, socket_timeout=TIMEOUT_SECONDS) as client:
        client.execute_command("EW.COMPACT", "TRUNCATE")


@contextmanager
def large_key(folder: Path, megabytes: float, value_bytes: int = 1000) -> Iterator[LargeKey]:
    """A stream with so many megabytes of random values."""
    entries, depth = int(megabytes * 1e6 / value_bytes), max(1, PIPELINE_BYTES // value_bytes)
    with ExitStack() as stack:
        us = Region(folder, 1, *OPTIONS, name="us")
        eu = Region(folder, 1, *OPTIONS, name="eu", beside=[us])
        for region in us, eu:
            stack.callback(region.end)
            region.nodes[0].launch()
        for region in us, eu:
            region.nodes[0].wait_started()
        for region in us, eu:
            region.wait_connected()
        eu.end()
        with us.nodes[0].client() as client:
            script = "for i = 1, #ARGV do redis.call('XADD', KEYS[1], '*', 'v', ARGV[i]) end"
            for first in range(0, entries, depth):
                client.eval(script, 1, KEY, *(os.urandom(value_bytes) for _ in range(min(depth, entries - first))))
        _cut_log(us.nodes[0])
        yield LargeKey(folder, us, eu, entries, stack)
