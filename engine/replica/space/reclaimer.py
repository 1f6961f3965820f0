"""Rewrites the tables whose garbage is worth it. The merges of `storage/picker.py` only bound the number of runs."""

from __future__ import annotations

import time
from collections.abc import Container
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from everwrite.replica.space.disk_budget import DiskBudget
    from everwrite.storage.compactor import Compactor
    from everwrite.storage.manifest import TableInfo

__all__ = ["Reclaimer"]

CHECK_SECONDS: Final = 3.0
LOW_DISK_CHECK_SECONDS: Final = 0.5
# Fruitless sampling takes at most this share of the time, however slow the device or large the values.
SAMPLING_SHARE: Final = 0.02
LOW_DISK_SAMPLING_SHARE: Final = 0.2
WAITING_SAMPLING_SHARE: Final = 0.5
# A store that was written less between two checks is quiet.
QUIET_BYTES: Final = 1 << 20
# A busy store rewrites a table when that frees as much as it writes.
BUSY_SHARE: Final = 1 / 2
QUIET_SHARE: Final = 1 / 4
# On a fuller disk the share is this multiple of the headroom's ratio to the tables.
BUSY_HEADROOM_FACTOR: Final = 4
QUIET_HEADROOM_FACTOR: Final = 1 / 4
# Less than the garbage for which the disk budget lets writers wait.
SHARE_MIN: Final = 1 / 32
BATCH_TABLES: Final = 16
SAMPLES: Final = 32


class _Maintenance(Protocol):
    @property
    def compactor(self) -> Compactor: ...
    @property
    def disk(self) -> DiskBudget: ...
    def table_statistics(self) -> dict[str, int]: ...
    def key_horizons(self) -> object: ...
    def sample_garbage(self, numbers: Container[int], samples: int, *, flushed: bool) -> dict[TableInfo, float]: ...
    def trim_log(self, flush: bool) -> None: ...
    def flush_now(self) -> None: ...


class Reclaimer:
    """Samples a store's tables in rounds, oldest first. Used by its compaction thread only."""

    def __init__(self, maintenance: _Maintenance) -> None:
        self._maintenance = maintenance
        self._check_at = self._sample_at = self._urgent_sample_at = 0.0
        self._bytes_put = self._table_bytes = 0
        self._is_quiet = False
        self._round: object = None  # the state of the store when it began
        self._unsampled: list[int] = []
        self._chosen: list[tuple[float, int]] = []  # share of garbage and table number, the best last
        self._sampled_bytes = self._sampled_garbage = 0.0  # in this round
        self._mean_share = 0.0  # of garbage in the last round

    def step(self, now: float) -> bool:
        """Sample some tables or rewrite one, if that is due at the steady time `now`. Returns whether there is more."""
        disk = self._maintenance.disk
        if now >= self._check_at:
            self._check_at = now + (LOW_DISK_CHECK_SECONDS if disk.is_low else CHECK_SECONDS)
            self._check()
        elif disk.delays_writers:
            self._begin_round()
        if self._chosen:
            share, number = self._chosen.pop()
            self._round = None  # also retries a step that does not fit
            compactor = self._maintenance.compactor
            if number < compactor.pinned_below():
                return True
            return compactor.rewrite(number, share) or bool(self._chosen)
        if not self._unsampled or now < (
            self._urgent_sample_at if disk.is_low or disk.delays_writers else self._sample_at
        ):
            return False
        began = time.monotonic()
        self._sample()
        if not self._chosen:
            # The thread wakes once a second, so unused time carries over for that long.
            seconds = time.monotonic() - began
            self._sample_at = min(max(self._sample_at, now - 1), now) + seconds / SAMPLING_SHARE
            # The time includes waits for busy writers, which must not put off what frees a low disk.
            share = WAITING_SAMPLING_SHARE if disk.delays_writers else LOW_DISK_SAMPLING_SHARE
            carried = 0 if disk.delays_writers else 1
            due_at = min(max(self._urgent_sample_at, now - carried), now) + seconds / share
            self._urgent_sample_at = min(due_at, now + seconds + LOW_DISK_CHECK_SECONDS)
        return True

    def _check(self) -> None:
        bytes_put = self._maintenance.table_statistics()["bytes_put"]
        self._is_quiet = bytes_put - self._bytes_put < QUIET_BYTES and not self._maintenance.disk.delays_writers
        self._bytes_put = bytes_put
        self._maintenance.trim_log(self._is_quiet)
        self._begin_round()

    def _begin_round(self) -> None:
        """Sample all tables again, unless a round is under way or its result would be that of the last one."""
        if self._unsampled or self._chosen:
            return
        maintenance = self._maintenance
        numbers, pinned_below = maintenance.table_statistics(), maintenance.compactor.pinned_below()
        self._table_bytes = numbers["table_bytes"]
        if self._sampled_bytes:
            self._mean_share = self._sampled_garbage / self._sampled_bytes
            self._sampled_bytes = self._sampled_garbage = 0.0
        counts = (numbers[name] for name in ("bytes_put", "flushes", "compactions"))
        state = round(self._wanted_share(), 2), self._is_quiet, pinned_below, maintenance.key_horizons(), *counts
        is_due = state != self._round or maintenance.disk.delays_writers
        if is_due and self._table_bytes >= self._worthwhile_bytes():
            self._round = state
            self._unsampled = [table.number for table in maintenance.compactor.tables() if table.number >= pinned_below]

    def _sample(self) -> None:
        self._unsampled, batch = self._unsampled[:-BATCH_TABLES], self._unsampled[-BATCH_TABLES:]
        # Writers that wait, or soon will, lose more to the sampling than to a poor choice.
        disk = self._maintenance.disk
        is_urgent = disk.delays_writers or (disk.is_low and not (self._is_quiet or disk.is_full))
        shares = self._maintenance.sample_garbage(batch, SAMPLES // 2 if is_urgent else SAMPLES, flushed=is_urgent)
        self._sampled_bytes += sum(table.size for table in shares)
        self._sampled_garbage += _garbage_bytes(shares)
        found = self._worth_rewriting(shares)
        if _garbage_bytes(found) >= self._worthwhile_bytes():
            confirmed = found if is_urgent else self._confirm(found)
            self._chosen = sorted((share, table.number) for table, share in confirmed.items())

    def _confirm(self, found: dict[TableInfo, float]) -> dict[TableInfo, float]:
        numbers = {table.number for table in found}
        confirmed = self._worth_rewriting(self._maintenance.sample_garbage(numbers, 2 * SAMPLES, flushed=True))
        if sum(confirmed.values()) < 0.8 * sum(found.values()):
            # Deletes and the horizon only count once they are flushed.
            self._maintenance.flush_now()
            confirmed = self._worth_rewriting(self._maintenance.sample_garbage(numbers, 2 * SAMPLES, flushed=True))
            self._round = None
        return confirmed

    def _worth_rewriting(self, shares: dict[TableInfo, float]) -> dict[TableInfo, float]:
        wanted = self._wanted_share()
        # A merge under way frees its own inputs, unless it lacks the room to continue.
        merging = set() if self._maintenance.disk.is_low else {table for table in shares if table.into or table.start}
        return {table: share for table, share in shares.items() if share >= wanted and table not in merging}

    def _wanted_share(self) -> float:
        """The least share of garbage for which a table is rewritten."""
        disk = self._maintenance.disk
        # Under load, compaction should not spend its time on the worse half of the tables.
        mean_share = min(max(self._mean_share, SHARE_MIN), QUIET_SHARE)
        if disk.delays_writers:
            return mean_share
        ratio = disk.headroom_bytes / max(self._table_bytes, 1)
        if self._is_quiet:
            return SHARE_MIN if disk.is_low else min(max(QUIET_HEADROOM_FACTOR * ratio, SHARE_MIN), QUIET_SHARE)
        return min(max(BUSY_HEADROOM_FACTOR * ratio, mean_share), BUSY_SHARE)

    def _worthwhile_bytes(self) -> int:
        """The least garbage in a batch of tables for which they are rewritten."""
        disk = self._maintenance.disk
        return disk.table_bytes // (256 if disk.is_low else 8)


def _garbage_bytes(shares: dict[TableInfo, float]) -> float:
    return sum(table.size * share for table, share in shares.items())
