"""Records a node's history, copies that of its peers, and saves both."""

import logging
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from everwrite.errors import StorageError
from everwrite.server.services.inspection.cluster_status import links_of
from everwrite.server.services.inspection.history.chart import chart
from everwrite.server.services.inspection.history.files import HistoryFiles
from everwrite.server.services.inspection.history.markers import Markers, operation_title
from everwrite.server.services.inspection.history.readings import (
    Reading,
    record_between,
    unexpected,
    worst_lag,
)
from everwrite.server.services.inspection.history.timeline import COARSE, DAY_MS, FINE, Event, Excerpt, Timeline
from everwrite.util.resources import private_memory

if TYPE_CHECKING:
    from everwrite.server.requests.homes.home_table import HomeTable
    from everwrite.server.services.inspection.inspector import InspectedNode, Inspector

__all__ = ["History"]

logger = logging.getLogger("everwrite.history")

STEP_SECONDS: Final = FINE.step_ms / 1000
# While nobody looks. A node that fails takes at most this much of its history with it, until it returns.
COPY_SECONDS: Final = 30.0
# Any number of dashboards cause at most one round of copies in this time.
FRESH_SECONDS: Final = 0.5
LAST_SAVE_SECONDS: Final = 0.5
NODES_MAX: Final = 256


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class History:
    """The timelines of all nodes, by REGION/NODE. A failure of its files is logged, and costs only history."""

    def __init__(self, node: InspectedNode, inspector: Inspector, homes: HomeTable) -> None:
        self._node, self._inspector = node, inspector
        self._name = f"{node.config.region}/{node.config.node}"
        self._files, self._markers = HistoryFiles(node.config.data), Markers(node, homes)
        self._timelines = {self._name: Timeline()}
        self._loaded, self._copying = trio.Event(), trio.Lock()
        self._reading: Reading | None = None  # the last one
        self._errors = 0
        self._copied_ms: dict[str, int] = {}  # by the peer's clock
        self._fresh_at = -FRESH_SECONDS
        self._removed: set[str] = set()  # whose files are yet to be deleted
        self._is_failing = False
        inspector.topics["history"] = self._excerpt

    async def run(self) -> None:
        """Until cancelled."""
        with suppress(OSError):
            self._timelines |= await trio.to_thread.run_sync(self._files.load, abandon_on_cancel=True)
        self._loaded.set()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_copying)
                sampled, to_save = trio.open_memory_channel[None](1)
                nursery.start_soon(self._keep_saving, to_save)
                while True:
                    self.sample()
                    with suppress(trio.WouldBlock):  # a slow disk delays no sample
                        sampled.send_nowait(None)
                    # By the wall clock, so that the samples of all nodes cover the same times.
                    await trio.sleep(STEP_SECONDS - (time.time() + 0.01) % STEP_SECONDS + 0.01)
        finally:
            if self._node.state == "draining":
                self._note("node", f"{self._name} stopped")
            with trio.move_on_after(LAST_SAVE_SECONDS, shield=True):
                await self.save()

    def sample(self) -> None:
        """Record this node's figures and events since the previous call."""
        node, now_ms = self._node, _now_ms()
        peers = node.replicator.statuses(trio.current_time())
        with suppress(StorageError):  # the node is about to stop
            for event in self._markers.find(now_ms, peers):
                if event.at_ms > now_ms - DAY_MS:
                    self._timelines[self._name].add(event, now_ms)
            before, errors = self._reading, unexpected(node.monitor.totals()[1])
            uptime, store, latency = node.uptime_seconds, node.store.statistics(), node.frontend.latency()[1]
            seconds = max(uptime - (before.uptime_seconds if before else 0.0), 1e-3)
            reading = Reading(
                now_ms,
                uptime,
                latency["read"],
                latency["write"],
                max(errors - self._errors, 0) / seconds,
                worst_lag(links_of(node.config.region, peers).values()),
                private_memory(),
                store["table_bytes"] + store["log_bytes"],
                max(node.store.disk.headroom_bytes, 0),
            )
            if before is not None:
                record_between(self._timelines[self._name], before, reading, node.frontend.latency()[0])
            self._reading, self._errors = reading, errors

    def note_cancelled(self, operation: str) -> None:
        """Record that an operator has cancelled the operation with this id."""
        title = operation_title(operation, [*self._node.health.health.regions()])
        self._note("operation", f"{title} was cancelled")

    async def chart(self, span_ms: int, until_ms: int | None, region: str | None) -> dict[str, Any]:
        """See `chart.chart`. It first copies the newest samples of all nodes that can be reached."""
        await self._loaded.wait()
        now_ms = _now_ms()
        async with self._copying:
            if trio.current_time() - self._fresh_at > FRESH_SECONDS:
                await self._copy(relayed=True)
                self._fresh_at = trio.current_time()
        return await chart({**self._timelines}, now_ms, span_ms, until_ms, region)

    async def save(self) -> None:
        """Write the unsaved slots, in a thread. Those that fail are tried again next time."""
        node = self._node
        if node.store.disk.is_critical:
            return
        slots = {name: {**timeline.unsaved} for name, timeline in self._timelines.items() if timeline.unsaved}
        removed = {*self._removed}
        failures = await trio.to_thread.run_sync(self._files.save, slots, removed, abandon_on_cancel=True)
        if failures and not self._is_failing:
            error = next(iter(failures.values()))
            logger.warning("the dashboard's history is kept only in memory: %s [event=history_unsaved]", error)
        self._is_failing = bool(failures)
        self._removed -= removed - failures.keys()
        for name in (slots.keys() - failures.keys()) & self._timelines.keys():
            timeline = self._timelines[name]
            timeline.unsaved = {at: slot for at, slot in timeline.unsaved.items() if slots[name].get(at) != slot}

    def forget_removed_nodes(self) -> None:
        """Drop the timelines without a sample in the last day. Members keep theirs, in case the clock is wrong."""
        now_ms = _now_ms()
        for name in self._timelines.keys() - {self._name, *self._inspector.connected(), *self._inspector.members()}:
            if not any(self._timelines[name].samples(COARSE, now_ms - DAY_MS, now_ms)):
                del self._timelines[name]
                self._copied_ms.pop(name, None)
                self._removed.add(name)

    def _note(self, kind: str, title: str) -> None:
        now_ms = _now_ms()
        self._timelines[self._name].add(Event(now_ms, kind, title), now_ms)

    def _excerpt(self, since_ms: int = 0) -> Excerpt:
        # Before the file is loaded, the time 0 has the peer ask for everything again.
        return self._timelines[self._name].excerpt(_now_ms() if self._loaded.is_set() else 0, since_ms)

    async def _keep_saving(self, to_save: trio.MemoryReceiveChannel[None]) -> None:
        async for _ in to_save:
            await self.save()

    async def _keep_copying(self) -> None:
        while True:
            # A second after a sample, which the peers have then taken too.
            await trio.sleep(COPY_SECONDS - (time.time() - 0.99) % COPY_SECONDS + 0.01)
            async with self._copying:
                await self._copy(relayed=False)
                self.forget_removed_nodes()

    async def _copy(self, *, relayed: bool) -> None:
        answers = await self._inspector.poll(
            "history", lambda name: self._copied_ms.get(name, 0), Excerpt, relayed=relayed
        )
        for name, answer in answers.items():
            await trio.lowlevel.checkpoint()
            if name not in self._timelines:
                if len(self._timelines) >= NODES_MAX:
                    continue
                self._timelines[name] = Timeline()
            self._timelines[name].merge(answer)
            self._copied_ms[name] = answer.at_ms
