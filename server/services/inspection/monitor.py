"""A node's vital signs: recent errors and hot keys, free disk space, memory, the last backup and scrub."""

import shutil
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.bindings.expired_keys import count_expired
from everwrite.errors import StorageError
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.common.util.fair_shares import Overuse, host_of
from everwrite.server.services.inspection.cluster_status import Vitals
from everwrite.server.services.inspection.key_clients import KeyClients
from everwrite.util.resources import private_memory

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.common.util.stalls import Stall
    from everwrite.server.control.healing.scrubber import Scrubber
    from everwrite.server.replication.replicator.cleanup.expiry import Expiry
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.inspection.backup_records import BackupRecords
    from everwrite.server.services.inspection.memory_watch import MemoryWatch

__all__ = ["Monitor"]

SAMPLE_SECONDS: Final = 5.0
WINDOW_SAMPLES: Final = 12
# An hour, as in the alert rule, which evens out compactions.
DISK_SAMPLES: Final = 720
HOT_KEYS_MAX: Final = 20
# In a partial sample, a key that was drawn less often is probably noise.
HOT_DRAWS_MIN: Final = 3
# A missing key and a failed precondition are results, like a null reply.
HTTP_RESULTS: Final = (404, 412)


class _Sample(NamedTuple):
    """The totals at a time, and the accesses of the hottest keys since the previous sample."""

    at: float
    replies: int
    errors: Counter[str]
    accesses: dict[bytes, float]


def seconds_until_full(samples: Sequence[tuple[float, int]]) -> float | None:
    """Extrapolate samples of (seconds, free bytes), oldest first. None if the free space is not shrinking."""
    if not samples:
        return None
    (began, before), (ended, free) = samples[0], samples[-1]
    return free * (ended - began) / (before - free) if free < before else None


class Monitor:
    """Keeps a minute of samples.

    Args:
        http_responses: Returns the number of responses to HTTP data requests, by status.
        written: Tells replication of a write to the store.
    """

    def __init__(
        self,
        config: NodeConfig,
        store: Database,
        frontend: Frontend,
        expiry: Expiry,
        http_responses: Callable[[], Mapping[int, int]],
        written: Callable[[], object],
        scrubber: Scrubber,
        backups: BackupRecords,
        overuse: Overuse,
        memory: MemoryWatch,
    ) -> None:
        self._scrubber, self._backups, self._overuse = scrubber, backups, overuse
        self.backup_max_age_seconds = config.backup_max_age_seconds
        self._directory, self._store, self._frontend = config.data, store, frontend
        self._http_responses, self._written = http_responses, written
        self._expiry, self._memory = expiry, memory
        self.key_clients = KeyClients(frontend.command_stats.take_key_callers, WINDOW_SAMPLES)
        self._headroom: deque[tuple[float, int]] = deque(maxlen=DISK_SAMPLES)
        self.inspected = Counter[bytes]()  # the dashboard's reads since the last sample, by stored key
        self._samples = deque([_Sample(trio.current_time(), 0, Counter(), {})], maxlen=WINDOW_SAMPLES + 1)

    async def run(self) -> None:
        """Take samples and watch the memory, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._memory.run)
            while True:
                await next_beat(SAMPLE_SECONDS)
                self.key_clients.sample()
                await trio.lowlevel.checkpoint()  # together they would keep clients waiting for over a millisecond
                self._sample_counts()

    def sample(self) -> None:
        """Advance the window."""
        self.key_clients.sample()
        self._sample_counts()

    def _sample_counts(self) -> None:
        for client in self._frontend.client_control.take_evicted():
            holder = f"{host_of(client.address)} {client.name}".rstrip()
            self._overuse.note("Redis clients were closed for holding the most buffer memory", holder)
        accesses, keys = self._frontend.key_samples.take()
        least = 1 if accesses == len(keys) else HOT_DRAWS_MIN
        drawn = Counter(keys).most_common(2 * HOT_KEYS_MAX)
        estimates = {key: draws * accesses / len(keys) - self.inspected[key] for key, draws in drawn}
        hot = {key: each for key, each in estimates.items() if each >= least * accesses / len(keys)}
        self.inspected.clear()
        self._samples.append(_Sample(trio.current_time(), *self.totals(), hot))
        self._headroom.append((trio.current_time(), max(self._store.disk.headroom_bytes, 0)))

    def totals(self) -> tuple[int, Counter[str]]:
        """The replies to this node's Redis and HTTP clients since its start, and the errors by code."""
        counts, http = self._frontend.reply_counts, self._http_responses()
        failed = {f"HTTP_{status}": n for status, n in http.items() if status >= 400 and status not in HTTP_RESULTS}
        errors = Counter(counts.errors())
        errors.update(failed)
        return counts.replies + sum(http.values()), errors

    def stalls(self) -> list[Stall]:
        """The latest stalls of the event loop, oldest first."""
        return list(self._frontend.stalls.recent)

    def hot_keys(self) -> list[tuple[float, bytes]]:
        """Estimated accesses per second with their stored key, highest first."""
        first, *samples = self._samples
        accesses = Counter[bytes]()
        for sample in samples:
            accesses.update(sample.accesses)
        return [(count / (samples[-1].at - first.at), key) for key, count in accesses.most_common(HOT_KEYS_MAX)]

    def vitals(self) -> Vitals:
        """The current figures; replies and errors are those of the window."""
        first, (replies, errors) = self._samples[0], self.totals()
        disk = self._store.disk
        capacity = free = None
        with suppress(OSError):
            capacity, _, free = shutil.disk_usage(self._directory)
        waits_for, expired_bytes, join_needs = list[str](), 0, 0
        with suppress(StorageError):
            if lacking := (stats := self._store.stats())["join_lacks_bytes"]:
                join_needs = lacking + stats["disk_reserve_bytes"]
            waits_for = self._expiry.waits_for(self._store)
            expired_bytes = count_expired(self._store, 0)[1] if waits_for else 0
        return Vitals(
            window_seconds=trio.current_time() - first.at,
            replies=replies - first.replies,
            errors=dict(errors - first.errors),
            overuse=self._overuse.problems(),
            disk_free_bytes=free,
            disk_capacity_bytes=capacity,
            disk_full_seconds=seconds_until_full(self._headroom),
            disk_trend_seconds=self._headroom[-1][0] - self._headroom[0][0] if self._headroom else 0.0,
            disk_headroom_bytes=max(disk.headroom_bytes, 0) if capacity else None,
            disk_refuses="all" if disk.is_critical else "local" if disk.is_full else "",
            join_needs_bytes=join_needs,
            expired_bytes=expired_bytes,
            expiry_waits_for=waits_for,
            memory_bytes=private_memory(),
            memory_limit_bytes=self._memory.limit,
            memory_uses=self._memory.uses(),
            backup_at_ms=self._backups.last_ms(),
            backup_gaps=self._backups.gaps(self.backup_max_age_seconds),
            backup_max_age_seconds=self.backup_max_age_seconds,
            damage=self._scrubber.problems(),
            **asdict(self._scrubber.record),
        )

    def record_backup(self, at_ms: int) -> None:
        """Tell the whole cluster of a complete backup of its state at this Unix time. Raises `StorageError`."""
        self._backups.record(at_ms)
        self._written()
