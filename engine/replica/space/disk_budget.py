"""Divides a store's volume between data, retained log, and a reserve for the work that frees space.

docs/reference/disks.md describes the limits. A part of the reserve is allocated as ballast, so that other files
cannot take it. Without a `Volume`, as in memory, nothing is limited.

Writers ask `delay` before they add data, which slows them as the headroom shrinks. Without headroom they wait while
compaction can free enough. Only otherwise is the disk full, and `has_room` refuses them.

Thread safety: any thread may call any method. Writers call `has_room` with the keyspace's lock, so the budget never
holds its own lock while it cuts the log.
"""

import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol

from everwrite.keys.growth_guard import GrowthGuard
from everwrite.replica.log.log_retention import LogReaders
from everwrite.replica.space.write_pace import WritePace, paced_rate
from everwrite.util.logs import log_event
from everwrite.util.resources import table_files_wanted

__all__ = ["DiskBudget", "Footprint"]


TABLE_BYTES_MIN: Final = 256 << 10
TABLE_BYTES_MAX: Final = 32 << 20
TABLES_PER_VOLUME: Final = 256
# In tables. A compaction step needs up to 12.
RESERVE_TABLES: Final = 24
BALLAST_TABLES: Final = 16
# Replicas that are slightly behind read this much of the log. It gives way only to a flush or a compaction.
RECENT_LOG_TABLES: Final = 2
RESERVE_BYTES_MIN: Final = 4 << 20
BALLAST_BYTES_MIN: Final = 192 << 10
REVIEW_SECONDS: Final = 0.05
# A refused replicated write counts as waiting for this long, within which its sender repeats it.
BLOCKED_SECONDS: Final = 30.0
THROTTLE_SECONDS: Final = 2.0
# Before a step or a flush that may not fit is attempted, and before the ballast returns after a failed write.
BACKOFF_SECONDS: Final = 10.0
# With less garbage than this part of the tables, they count as live data.
GARBAGE_DIVISOR: Final = 24
# Garbage is estimated once a shortage has lasted this long, and again after this long. Most end sooner.
ESTIMATE_SECONDS: Final = 0.2
ESTIMATE_TIME_SHARE: Final = 0.1
# Writers wait for a compaction that frees nothing for BACKOFF_SECONDS, plus the time to write a table at this rate.
SLOW_STEP_BYTES_PER_SECOND: Final = 2 << 20
POLL_SECONDS: Final = 0.005
# A writer counts as waiting for this long, within which it asks again.
WAITING_SECONDS: Final = 0.5
# After the last local write, the log that the slowest replica lacked then counts as recent for this long.
FOLLOWED_SECONDS: Final = 5.0
# The `local_until` of a store whose writers wait; the reactor knows this value.
_NO_HEADROOM: Final = 1
_UNLIMITED: Final = 1 << 62


class Footprint(NamedTuple):
    """The size of a store."""

    table_bytes: int
    merged_bytes: int  # of these, what a merge has copied already and is about to free
    unflushed_bytes: int  # an estimate of what a flush of all memtables writes
    log_start: int
    log_cut: int  # the log before this position can be deleted now
    log_end: int
    owed_bytes: int = 0  # what the split of an oversized table has yet to write before it frees any


class Tenant(Protocol):
    """What the budget needs of a store's `Maintenance`."""

    def footprint(self, keep_bytes: int) -> Footprint: ...
    def next_table_number(self) -> int: ...
    def unfinished_bytes(self, first_number: int) -> int: ...
    def shorten_log(self, keep_bytes: int, enough: int | None = None) -> None: ...
    def position_after(self, timestamp: int) -> int: ...
    def estimate_garbage(self) -> int: ...
    def lacks_space(self) -> bool: ...
    def hurry(self) -> None: ...


class Volume(Protocol):
    """The file system under a store's lock file."""

    def space(self) -> tuple[int, int, int]: ...
    def set_ballast(self, size: int) -> None: ...


class _Postponed(threading.local):
    """Whether this thread's last refused write will pass once compaction has freed space."""

    is_set = False


class DiskBudget(GrowthGuard):
    """The disk budget of one store.

    Attributes:
        table_bytes: The target size of a table file.
        headroom_bytes: How much data still fits before the reserve; negative inside the reserve.
        is_low: The headroom is nearly used up, so compaction is urgent.
        is_full: Live data has used up the headroom, so local writes that add data are refused.
        is_critical: Most of the reserve is gone too, so replicated writes that add data are not applied either.
        throttled_until: The steady time until which writers wait for compaction, so that tombstones leave it room.
        slowest_replica: Returns the timestamp up to which every replica that is following the log has the store's
            writes; None if none lags. Local writers call it.
        log_readers: The store's `LogReaders`, once it is open.
        logs: Whether changes of `is_full` are logged.
        frees_deleted: Whether maintenance, and not the store's user, frees the collections whose clear was deferred.
    """

    log_readers: LogReaders

    def __init__(self, tenant: Tenant) -> None:
        self.table_bytes = TABLE_BYTES_MAX
        self.headroom_bytes = _UNLIMITED
        self.is_low = self.is_full = self.is_critical = False
        self._postponed = _Postponed()
        self.slowest_replica: Callable[[], int | None] = lambda: None
        self.logs = self.frees_deleted = True
        # Weak, so that a store which is dropped without `close` releases its files at once.
        self._tenant: Tenant = weakref.proxy(tenant)
        self._volume: Volume | None = None
        self._path = ""
        self._lock = threading.RLock()
        self._capacity = self._free = self._ballast = self._ballast_target = self._reserve = self._floor = 0
        self._footprint = Footprint(0, 0, 0, 0, 0, 0)
        self._allotted = 0  # by running flushes and compaction steps
        self._first_outputs: list[int] = []  # for each of them, the lowest number that its table files can have
        self._before_allotments = 0, 0  # the available bytes and the log's end
        # The smallest size of the tables since the last flush, and its time: compaction's last progress.
        self._least_table_bytes, self._shrunk_at = _UNLIMITED, 0.0
        self._postponed_steps = 0
        self._pace, self._is_paced = WritePace(), False
        self._followed = 0, 0.0  # the log position that the slowest replica needs, and until when it counts
        self._delayed_at = [0.0, 0.0]  # when a local and a replicated writer was last told to wait
        self._delays = self._postponed_bytes = 0
        self._awaited = 0, 0.0  # the headroom that a postponed write needs, and until when it counts
        # A shortage lasts while the headroom is used up, or is less than a postponed write needs.
        self._short_since: float | None = None
        self._garbage: int | None = None  # estimated during this shortage
        self._estimate_at = self._flushed_at = 0.0
        self._lacked_at = 0.0, 0.0  # when a write first and last found no space, without a pause in between
        self._outrun_until = 0.0  # until when a lack of space counts as one that maintenance will end
        self._wanted_free = 0  # see `ask_log_for`
        # No property: a signal handler that raised in Python code would fail the writer's commit.
        self.throttled_until = 0.0
        self._blocked = 0, 0.0  # the size of a refused replicated write, and until when it counts
        self._review_at = self._attempt_at = self._ballast_at = 0.0
        self._replicas_full = self._logged_full = self._is_last_room = False

    def attach(self, volume: Volume | None, path: str) -> None:
        """Budget this volume. One that reports no size, as some network file systems do, is not limited."""
        if volume is not None and (capacity := volume.space()[0]):
            self._volume, self._path = weakref.proxy(volume), path
            self._scale(capacity)

    def detach(self) -> None:
        """Stop using the volume, whose lock is about to be released."""
        with self._lock:
            self._volume = None

    def lacks(self, size: int = BALLAST_BYTES_MIN) -> bool:
        """Whether less than `size` bytes are free now; by default, the room to open the store."""
        return self._volume is not None and self._volume.space()[1] < size

    def ask_log_for(self, size: int) -> bool:
        """Have the log cut, and garbage removed, until `size` bytes are free. Returns False if that is not enough.

        For callers that hold the keyspace's lock, and so cannot do it themselves. They ask again until it is done.
        """
        if not self._measure():
            return False
        if (lacking := size - self._free - (self._footprint.log_cut - self._footprint.log_start)) > 0:
            return not self.is_full and self.await_headroom(self.headroom_bytes + lacking)
        self._wanted_free = max(self._wanted_free, size)
        self._tenant.hurry()
        return True

    @property
    def is_tight(self) -> bool:
        """Whether deletion markers for all entries might not fit."""
        return self.headroom_bytes < self._footprint.table_bytes

    def fit_buffer(self, size: int) -> int:
        """Limit the size of a memtable or a log segment to its share of the volume."""
        return min(size, 2 * max(self._capacity // TABLES_PER_VOLUME, TABLE_BYTES_MIN)) if self._capacity else size

    def fit_retention(self, keep_bytes: int) -> int:
        """Limit the retained log to half of the headroom, or what replicas are reading."""
        return min(keep_bytes, max(self.headroom_bytes // 2, self._recent_log_bytes()))

    @property
    def delays_writers(self) -> bool:
        """Whether writers have just had to wait for space."""
        return time.monotonic() < max(self._delayed_at) + WAITING_SECONDS

    @property
    def wants_flush(self) -> bool:
        """Whether a shortage calls for a flush: only then can compaction free what the last writes have replaced."""
        with self._lock:
            lacking = self._awaited_bytes() - self.headroom_bytes
            if self.is_full or self._short_since is None or self._garbage is None or not self._can_free(lacking):
                return False
            has_flushed = self._flushed_at > self._short_since
            return self._flush_gain() > 0 and not (has_flushed and self._is_enough(self._garbage, lacking))

    @property
    def postpones_flush(self) -> bool:
        """Whether a flush would take the room that compaction needs to free what earlier flushes have deleted."""
        return self._is_last_room and time.monotonic() < self._shrunk_at + BACKOFF_SECONDS

    def note_flush(self) -> None:
        """Give compaction time to find new garbage, and review. Raises StorageError."""
        with self._lock:
            self._least_table_bytes, self._garbage, self._flushed_at = _UNLIMITED, None, time.monotonic()
        self.review(force=True)

    @property
    def replicas_full(self) -> bool:
        """Whether local writes that add data are refused because other replicas have no room. The node sets it."""
        return self._replicas_full

    @replicas_full.setter
    def replicas_full(self, full: bool) -> None:
        if full != self._replicas_full:
            with self._lock:
                self._replicas_full = full
                self._set_limits()

    def delay(self, replicated: bool = False) -> float:
        """The seconds that a writer has to wait before it asks again; 0: it may add data.

        Writers need not ask while the log ends before `local_until` or `replicated_until`, or while that is 0.
        """
        now = time.monotonic()
        with self._lock:
            if seconds := self._pace.remaining(replicated, now):
                return seconds
            if not self._measure() or not self._is_paced:
                return 0.0
            room = self.headroom_bytes
            if replicated and now > self._delayed_at[False] + WAITING_SECONDS:
                # A replica that falls behind may need a resync, so it borrows what local writers do not wait for.
                room += self._reserve // 8
            # The log must not take the room of a running flush or step while ballast and old log can give way.
            spare = self._working_bytes // 2
            needed = max(spare, min(self._unwritten_bytes(spare) + spare, self._free + self._releasable_bytes))
            # A batch may have only deletes, so `has_room` stops replicated writes.
            if (room <= 0 and not replicated) or self._awaits_release(needed):
                seconds = POLL_SECONDS
            else:
                room -= self._promised_bytes()
                rate = paced_rate(room if replicated else min(room, self._lag_left(now)), self.table_bytes)
                seconds = self._pace.ask(replicated, now, self._footprint.log_end, rate)
                self._set_limits()
            if seconds:
                self._delayed_at[replicated] = now
                self._delays += 1
        self._tenant.hurry()
        return seconds

    def has_room(self, size: int, replicated: bool) -> bool:
        """Whether `size` more bytes of data fit, in the log and then in a table. If not, see `take_postponed`."""
        with self._lock:
            self._postponed.is_set = False
            if not self._measure():
                return True
            self._tenant.hurry()
            # Small writes may cross the limit, so that the store becomes full instead of refusing them one by one.
            needed = 2 * size - self._reserve // 8
            # A local one has waited in `delay`, and its command may have changed other keys.
            is_small = 2 * size <= self.table_bytes and not replicated and self.headroom_bytes > -self._reserve // 4
            fits = not self.is_full and (is_small or needed <= self.headroom_bytes)
            beside = size + self._working_bytes
            if fits and (is_small or not self._awaits_release(self._unwritten_bytes(beside) + beside)):
                if needed >= self._awaited[0]:
                    self._awaited = 0, 0.0
                return True
            if fits or (not self.is_full and self.await_headroom(needed)):
                self._postponed.is_set = True
                if replicated:
                    self._postponed_bytes = size
                self._delayed_at[replicated] = time.monotonic()
                return False
            if replicated and (self.is_critical or not self._fits_reserve(size)):
                self._blocked = size, time.monotonic() + BLOCKED_SECONDS
                return False
            return replicated

    def postpones_replicated(self) -> bool:
        """Whether the replicated write that was postponed last still has to wait."""
        return not self.has_room(self._postponed_bytes, True) and self.take_postponed(True)

    def take_postponed(self, replicated: bool) -> bool:
        """Whether the write that was just refused on this thread should be repeated in a moment."""
        is_set, self._postponed.is_set = self._postponed.is_set, False
        is_admitted = (self.replicated_until if replicated else self.local_until) != 0
        return is_admitted and (is_set or self._awaits_space())

    def await_headroom(self, size: int) -> bool:
        """Have compaction free space until the headroom is `size`. Returns False if it cannot.

        The request counts for WAITING_SECONDS.
        """
        with self._lock:
            if size - self.headroom_bytes > self._footprint.table_bytes + self._flush_gain():
                return False
            # Also if the estimate is against it, which lasts only as long as the shortage.
            if size >= self._awaited_bytes():
                self._awaited = size, time.monotonic() + WAITING_SECONDS
                self._measure()
            # One estimate can fall between a step's commit and the removal of its inputs.
            is_new = self._short_since is not None and time.monotonic() < self._short_since + 2 * WAITING_SECONDS
            return is_new or self._can_free(size - self.headroom_bytes)

    def review(self, *, force: bool = False) -> None:
        """Measure the volume if that is due, and adjust the retained log and the ballast. Raises StorageError."""
        is_due = force or self._wanted_free or time.monotonic() >= self._review_at
        if self._volume is None or not is_due or not self._measure():
            return
        is_opening, self._review_at = not self._review_at, time.monotonic() + REVIEW_SECONDS
        keep_bytes = self.fit_retention(_UNLIMITED)
        if (excess := self._footprint.log_end - self._footprint.log_start - keep_bytes) > 0:
            # No more: a peer's return may have released most of the disk, and flushes must not wait for that.
            self._tenant.shorten_log(keep_bytes, excess)
            self._measure()
        wanted, self._wanted_free = self._wanted_free, 0
        if self._free < wanted:
            self._free_old_log(wanted, self._recent_log_bytes())
            self._release_ballast(wanted)
            self._free_old_log(wanted, RECENT_LOG_TABLES * self.table_bytes)
        if wanted:
            self._ballast_at = max(self._ballast_at, time.monotonic() + WAITING_SECONDS)
        self._adjust_ballast()
        self._estimate_garbage(at_once=force or is_opening)
        if self.logs and not is_opening:
            self._log_transition()

    def note_failed_write(self) -> None:
        """Release half of the ballast: a write found no space, perhaps under a quota that `space` does not show."""
        with self._lock:
            self._ballast_at = time.monotonic() + BACKOFF_SECONDS
            self._set_ballast(self._ballast // 2)

    @contextmanager
    def reserve(self, size: int, essential: bool = True, later_size: int = 0) -> Iterator[bool]:
        """Make room for a compaction step that needs `size` bytes. Yields False if it has to be postponed.

        It is `essential` if it frees garbage, or continues work that holds space. The part `later_size` is for the
        steps that follow it: that has to fit, but no log or ballast gives way to it yet.
        """
        if self._measure() and not self._may_compact(size, essential):
            self._postponed_steps += 1
            yield False
            return
        with self.allot(size - later_size):
            yield True

    @contextmanager
    def allot(self, size: int) -> Iterator[None]:
        """Free `size` bytes as far as possible, for temporary use that does not count against the headroom."""
        with self._lock:
            self._measure()
            self._before_allotments = self.headroom_bytes + self._reserve, self._footprint.log_end
            self._allotted += size
            self._first_outputs.append(first_output := self._tenant.next_table_number())
        try:
            self._make_room()
            yield
        finally:
            with self._lock:
                self._allotted -= size
                self._first_outputs.remove(first_output)

    def statistics(self) -> dict[str, int]:
        """Flat counters and sizes, as of the last measurement."""
        return {
            "disk_headroom_bytes": max(self.headroom_bytes, 0) if self._capacity else 0,
            "disk_reserve_bytes": self._reserve,
            "disk_ballast_bytes": self._ballast,
            "compactions_postponed": self._postponed_steps,
            "disk_write_delays": self._delays,
        }

    def _scale(self, capacity: int) -> None:
        self._capacity = capacity
        self.table_bytes = min(max(capacity // TABLES_PER_VOLUME, TABLE_BYTES_MIN), TABLE_BYTES_MAX)

    def _measure(self) -> bool:
        """Update all figures and limits. Returns False without a volume."""
        with self._lock:
            if self._volume is None:
                return False
            size = self._tenant.footprint(RECENT_LOG_TABLES * self.table_bytes)
            capacity, free, ballast = self._volume.space()
            if not capacity:
                return False
            self._scale(capacity)
            self.table_bytes = max(self.table_bytes, size.table_bytes // table_files_wanted())
            self._footprint, self._free, self._ballast = size, free, ballast
            # A small store needs little to compact, however large its volume is.
            self._reserve = min(
                RESERVE_TABLES * self.table_bytes,
                RESERVE_BYTES_MIN + size.table_bytes + size.unflushed_bytes,
                capacity // 4,
            )
            ballast_max = self._reserve * BALLAST_TABLES // RESERVE_TABLES
            base = min(BALLAST_BYTES_MIN + size.table_bytes // 8, ballast_max)
            self._ballast_target = min(base + size.unflushed_bytes, BALLAST_TABLES * self.table_bytes)
            self._floor = base // 2
            available = free + ballast + size.log_cut - size.log_start - size.unflushed_bytes
            merged = min(size.merged_bytes, self._reserve // 3)  # which the reserve is for
            available += merged
            if self._allotted:
                # How much of an allotment is written is unknown, so go by what was logged since it began.
                before, log_end = self._before_allotments
                available = max(available, min(available + self._allotted, before - 2 * (size.log_end - log_end)))
            self.headroom_bytes = available - self._reserve - size.owed_bytes
            self.is_critical = available - merged < self._floor
            self._is_last_room = available - merged < self._floor * 3 // 4
            if size.table_bytes < self._least_table_bytes:
                self._least_table_bytes, self._shrunk_at = size.table_bytes, time.monotonic()
            self.throttled_until = self._shrunk_at + THROTTLE_SECONDS if self.is_critical else 0.0
            self._judge_headroom()
            self._set_limits()
            return True

    def _judge_headroom(self) -> None:
        if self.headroom_bytes > self._awaited_bytes():
            self._short_since = self._garbage = None
        elif self._short_since is None:
            self._short_since = time.monotonic()
        self.is_low = self.headroom_bytes - self._promised_bytes() < self._reserve * 2 // 3
        if self.is_full:
            # With hysteresis, so that writes do not stop and resume with every flush.
            self.is_full = self.headroom_bytes <= self._reserve // 6
        else:
            self.is_full = self.headroom_bytes <= 0 and not self._can_free(-self.headroom_bytes)
        self.is_full |= time.monotonic() < self._blocked[1] and not self._fits_reserve(self._blocked[0])
        self._is_paced = not self.is_full and self.headroom_bytes - self._promised_bytes() < 2 * self._reserve
        if not self._is_paced:
            self._pace.stop()
        if self._is_paced or self._free < self._working_bytes <= self._releasable_bytes:
            self._outrun_until = time.monotonic() + WAITING_SECONDS

    def _lag_left(self, now: float) -> int:
        """How much further the slowest replica may fall behind before the short log is cut past it."""
        lag_max, timestamp = max(self._reserve, self.headroom_bytes) // 2, self.slowest_replica()
        position = self._footprint.log_end if timestamp is None else self._tenant.position_after(timestamp)
        lag = self._footprint.log_end - position
        if lag > lag_max + RECENT_LOG_TABLES * self.table_bytes:
            lag = 0  # it is slower than the lowest pace, and must not hold up its region
        self._followed = self._footprint.log_end - lag, now + FOLLOWED_SECONDS
        return lag_max - lag if lag else _UNLIMITED

    def _recent_log_bytes(self) -> int:
        position, until = self._followed
        followed = self._footprint.log_end - position if time.monotonic() < until else 0
        recent = RECENT_LOG_TABLES * self.table_bytes
        return max(recent, min(followed, self._reserve // 2 + recent))

    def _awaited_bytes(self) -> int:
        size, until = self._awaited
        return max(size, 0) if time.monotonic() < until else 0

    def _promised_bytes(self) -> int:
        """The headroom that other writers leave to a postponed write."""
        size = self._awaited_bytes()
        return size if size and self._can_free(size - self.headroom_bytes) else 0

    def _flush_gain(self) -> int:
        """The most that a flush adds to the headroom and the garbage: it frees its log, and may overwrite as much."""
        return 2 * self._footprint.unflushed_bytes

    def _can_free(self, size: int) -> bool:
        """Whether compaction is expected to add `size` bytes to the headroom. Until an estimate says no, it is."""
        if self._short_since is None:
            return True
        patience = BACKOFF_SECONDS + self.table_bytes / SLOW_STEP_BYTES_PER_SECOND
        if time.monotonic() > max(self._short_since, self._shrunk_at) + patience:
            return False
        garbage = self._footprint.table_bytes if self._garbage is None else self._garbage
        return self._is_enough(garbage + self._flush_gain(), size)

    def _is_enough(self, garbage: int, size: int) -> bool:
        return garbage > max(size, self._footprint.table_bytes // GARBAGE_DIVISOR)

    def _estimate_garbage(self, *, at_once: bool) -> None:
        since, began = self._short_since, time.monotonic()
        if since is None or self.is_full:
            return
        if began < max(since + ESTIMATE_SECONDS, self._estimate_at) and not (at_once and self._garbage is None):
            return
        garbage = self._tenant.estimate_garbage()
        self._estimate_at = began + max(ESTIMATE_SECONDS, (time.monotonic() - began) / ESTIMATE_TIME_SHARE)
        with self._lock:
            # First, because what compaction has freed meanwhile is missing from the estimate.
            if self._measure() and self._short_since == since:
                self._garbage = garbage
                self._measure()

    def _fits_reserve(self, size: int) -> bool:
        return size <= self.headroom_bytes + self._reserve - self._floor

    def _set_limits(self) -> None:
        # A logged byte may take several in a table, with its indexes.
        end, room = self._footprint.log_end + 1, self.headroom_bytes
        local_until = end + max(room, 0) // 8
        replicated_until = end + max(room + (self._reserve - self._floor if self.is_full else 0), 0) // 8
        if self._is_paced:
            local_until = min(local_until, max(self._pace.turn_ends[False], _NO_HEADROOM + 1))
            local_until = local_until if room > 0 else _NO_HEADROOM
            replicated_until = min(replicated_until, max(self._pace.turn_ends[True], 1)) if room > 0 else 1
        self.local_until = 0 if self.is_full or self._replicas_full else local_until
        self.replicated_until = 0 if self.is_full and self.is_critical else replicated_until

    @property
    def _working_bytes(self) -> int:
        """What stays unallocated, for the log and small state files."""
        return max(self._ballast_target // 4, BALLAST_BYTES_MIN)

    @property
    def _releasable_bytes(self) -> int:
        return self._ballast + self._footprint.log_cut - self._footprint.log_start

    @property
    def _manifest_bytes(self) -> int:
        """Room for the new manifest of a flush or a step. Most of it is the digest, which grows up to 256 KiB."""
        return (64 << 10) + min(self._footprint.table_bytes // 8, 320 << 10)

    def _may_compact(self, size: int, essential: bool) -> bool:
        if not essential and size > max(BALLAST_TABLES * self.table_bytes, self.headroom_bytes * 3 // 4):
            return False  # it would take the room of the writes that arrive meanwhile
        held = self._tenant.footprint(0)
        available = self._free + self._ballast + held.log_cut - held.log_start
        available -= self._unwritten_bytes(size + max(self._manifest_bytes, self._floor))
        if size + (self._manifest_bytes if essential else self._floor) <= available:
            return True
        # A step over deleted data writes far less than it asks for, and may be the only way out.
        may_fit = essential and size <= BALLAST_TABLES * self.table_bytes
        if self.is_full and may_fit and time.monotonic() >= self._attempt_at:
            self._attempt_at = time.monotonic() + BACKOFF_SECONDS
            return True
        return False

    def _make_room(self) -> None:
        """Free the allotted bytes: first from the old log, then from the ballast, and last from the recent log."""
        beside = max(self._working_bytes, self._manifest_bytes)
        unwritten = self._unwritten_bytes(beside)
        if self._volume is None or self._free >= (wanted := unwritten + beside):
            return
        self._free_old_log(wanted, self._recent_log_bytes())
        self._release_ballast(wanted)
        self._free_old_log(unwritten + self._manifest_bytes, 0)

    def _unwritten_bytes(self, beside: int) -> int:
        """What running flushes and steps have yet to write. It looks at their files only if the room is in doubt."""
        with self._lock:
            if self._volume is None or not self._allotted or self._free >= self._allotted + beside:
                return self._allotted
            return max(self._allotted - self._tenant.unfinished_bytes(min(self._first_outputs)), 0)

    def _awaits_release(self, size: int) -> bool:
        """Whether `size` bytes are not free, but will be once the next review has released log and ballast."""
        if not self._free < size <= self._free + self._releasable_bytes + self._allotted:
            return False
        self._wanted_free = max(self._wanted_free, size)
        return True

    def _awaits_space(self) -> bool:
        """Whether the log or a flush has only outrun compaction, or the release of old log and ballast."""
        with self._lock:
            now, (first, last) = time.monotonic(), self._lacked_at
            # Maintenance may have found space since the refusal, and a failed flush is retried only later.
            is_waiting = now < last + WAITING_SECONDS
            if not (self._measure() and (is_waiting or now < self._outrun_until)):
                return False
            if not self._tenant.lacks_space():
                return is_waiting
            first = first if is_waiting else now
            self._lacked_at = first, now
            self._wanted_free = max(self._wanted_free, 2 * self.table_bytes + self._working_bytes)
        self._tenant.hurry()
        return now < first + BACKOFF_SECONDS

    def _release_ballast(self, wanted: int) -> None:
        with self._lock:
            if self._measure() and self._free < wanted:
                self._set_ballast(self._ballast + self._free - wanted)

    def _free_old_log(self, wanted: int, keep_bytes: int) -> None:
        """Cut only as much as it takes for `wanted` bytes to be free: an absent peer may need the rest."""
        start = None
        while self._free < wanted and start != self._footprint.log_start:
            start = self._footprint.log_start
            self._tenant.shorten_log(keep_bytes, wanted - self._free)
            self._measure()

    def _adjust_ballast(self) -> None:
        with self._lock:
            total, target, working = self._free + self._ballast, self._ballast_target, self._working_bytes
            if self._free < working // 4:
                # Late and in portions, because a file that is still growing takes whatever is released.
                self._set_ballast(total - working)
            elif self._ballast > 2 * target:
                self._set_ballast(target)
            elif self._ballast < target and time.monotonic() >= self._ballast_at:
                size = min(target + target // 16, total - self._allotted - 2 * working)
                if size > self._ballast:
                    self._set_ballast(size)
        if self._free < BALLAST_BYTES_MIN // 4:
            self._tenant.shorten_log(0)

    def _set_ballast(self, size: int) -> None:
        if self._volume is not None and max(size, 0) != self._ballast:
            self._volume.set_ballast(max(size, 0))
            self._measure()

    def _log_transition(self) -> None:
        if self.is_full == self._logged_full:
            return
        self._logged_full = self.is_full
        if self.is_full:
            log_event(
                "everwrite.disk", "warning",
                "%s: the disk is full up to its reserve of %.0f MB, so writes that add data are refused: delete data "
                "or enlarge the volume [event=disk_reserve_reached]", self._path, self._reserve / 1e6,
            )  # fmt: skip
        else:
            log_event(
                "everwrite.disk",
                "info",
                "%s: the disk has room for more data again [event=disk_reserve_left]",
                self._path,
            )
