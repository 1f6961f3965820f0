"""Background work; see maintenance.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

import errno
import random
import threading
import time
import weakref
from contextlib import suppress
from functools import partial

import msgpack

from everwrite.crdt.clock cimport vector_dict
from everwrite.fs.files cimport out_of_space
from everwrite.keys.error_state cimport NO_SPACE_FOR_IDENTITY, NO_SPACE_TO_FLUSH
from everwrite.keys.freeing cimport op_free
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport INDEX_EVERY, encode_checkpoint, flushed_position
from everwrite.replica.identity_file cimport CLOCK_AHEAD_MS, IdentityFile
from everwrite.replica.log.log_reader cimport log_has
from everwrite.util.status cimport Status

from everwrite.crdt.last_updates import ForgottenUpdates
from everwrite.errors import ClosedError, CorruptionError, LogCutError, ReadOnlyError, StorageError
from everwrite.keys.error_state import RETRY_SECONDS
from everwrite.replica.locking import Locked
from everwrite.replica.log import log_retention
from everwrite.replica.background import new_worker, start_tending
from everwrite.replica.checkpoint import flushed_horizon
from everwrite.replica.space.disk_budget import POLL_SECONDS, DiskBudget, Footprint
from everwrite.replica.space.garbage import estimate_garbage, garbage_of, garbage_shares, new_collector
from everwrite.replica.space.reclaimer import Reclaimer
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import is_damage
from everwrite.storage.compactor import Compactor
from everwrite.util.logs import log_event
from everwrite.util.resources import out_of_descriptors
from everwrite.util.waiting import Alarm, end_threads, pause
from everwrite.wal.damage import LogDamageError

EARLY_FREEZE_SHARE = 0.75
# Of the log, at once. A member's return can release most of a disk, and flushes and compactions must not wait for that.
FLUSH_CUT_BYTES = 512 << 20
TRIM_CUT_BYTES = 4 << 30
# A postponed write is large, so repeating it costs more than a poll.
REPEAT_POLLS = 4
URGENT_RETRY_SECONDS = 0.5

cdef enum MaintenanceTuning:
    SYNC_INTERVAL_MS = 1000      # durability `interval`
    SYNC_LATEST_MS = 5000        # any other: garbage collection waits until deletes and reports are durable
    PROBE_BYTES = 1 << 16        # of room in the log, before a disk no longer counts as full
    FROZEN_MAX = 2               # full memory tables that are frozen before writers wait for the flush
    COMMIT_WAIT_MS = 5000        # of a compaction for the writes that it has to flush
    STALE_LOG_BYTES = 16 << 20   # of log beyond its retention, before a quiet store flushes to cut it
    FREED_ENTRIES = 1000         # in one hold of the lock
    STEPS_WITHOUT_THREAD = 16    # of compaction in one round of maintenance
    COMPACT_RETRY_SECONDS = 5
    UNCOMMITTED_FACTOR = 4       # so many times more while the flush waits for a commit


cdef class Maintenance:
    """Keeps the memory, table count and log size of a keyspace bounded."""

    def __cinit__(self, Keyspace keys not None, IdentityFile identity_file not None, staging not None):
        self.keys, self.staging = keys, staging
        self.identity_file = identity_file
        self.durable_vector = {}
        self.forgotten = ForgottenUpdates()
        self.disk = keys.log.guard = DiskBudget(self)

    cdef object prepare(self):
        self.keys.lsm.table_bytes = min(self.keys.lsm.table_bytes, self.disk.table_bytes)
        self.forgotten.collected_before = max(self.keys.horizon.highest.values(), default=0)
        self.compactor = Compactor(
            self.keys.lsm, partial(flushed_horizon, self.keys),
            partial(new_collector, self.keys, forgotten=self.forgotten), self.disk.reserve,
            partial(garbage_of, self.keys), partial(getattr, self.disk, "is_low"),
        )
        self.reclaimer = Reclaimer(weakref.proxy(self))
        self._fit_log_to_data()

    cdef object start(self, store):
        self.last_sync_ms = self.keys.clock.now_ms()
        self.wake = Alarm()
        self.thread = new_worker(store, "maintain", self.wake, 0.1)
        # Apart, so that a long compaction doesn't hold up the flush that writers may be waiting for.
        self.compaction_wake = Alarm()
        self.compaction_thread = new_worker(store, "reclaim", self.compaction_wake, 1.0)
        # Apart from both, so that writers find the next segment of the log ready, whatever else goes on.
        self.log_thread = start_tending(store, self.keys.log.wal)
        self.compaction_thread.start()
        self.thread.start()

    cdef object stop(self):
        if self.thread is None:
            return None
        self.wake.set()
        self.compaction_wake.set()
        self.keys.log.wal.dismiss()
        return end_threads((self.thread, self.compaction_thread, self.log_thread))

    cdef object finish(self):
        # Only the manifest's version tells an older release that logged states have lifetime records.
        is_newer = self.keys.lsm.format_version > max(self.keys.lsm.manifest.version, manifests.VERSION)
        is_long = self.keys.log.wal.end - flushed_position(self.keys) > INDEX_EVERY
        if is_newer or is_long or self.keys.order.ranks_unlogged:
            self.freeze()
        # Without space all is in the log still, and the next open takes it from there.
        self.keys.errors.attempt(NO_SPACE_TO_FLUSH, self.flush_frozen)
        self.disk.review(force=True)

    # ---- for the disk budget ----

    def footprint(self, uint64_t keep_bytes):
        """The store's `Footprint` if it retains `keep_bytes` of log. It does not take the keyspace's lock."""
        sizes, flushed = self.keys.lsm.statistics(), flushed_position(self.keys)
        start, end = self.keys.log.wal.start, self.keys.log.wal.end
        cut = self.keys.log.wal.segment_start(min(flushed, end - min(keep_bytes, end)))
        # An empty memtable has memory too.
        unflushed = min(sizes["memtable_bytes"] + sizes["frozen_bytes"], 4 * (end - flushed))
        owed = 0 if self.compactor is None else self.compactor.owed_bytes()
        merged = sum([table.start_offset for table in self.keys.lsm.manifest.tables]) if self.disk.is_low else 0
        return Footprint(sizes["table_bytes"], merged, unflushed, start, cut, end, owed)

    def next_table_number(self):
        """No table file that is begun from now on has a lower number."""
        return self.keys.lsm.next_number

    def unfinished_bytes(self, first_number):
        """The size of the table files from this number on that no manifest names yet."""
        size = 0
        for number in range(first_number, self.keys.lsm.next_number):
            if number not in self.keys.lsm.opened:
                with suppress(StorageError), self.keys.lsm.files.open_file(
                    self.keys.lsm._table_path(number), "read"
                ) as file:
                    size += file.size()
        return size

    def shorten_log(self, uint64_t keep_bytes, enough=None):
        """Cut the log to `keep_bytes` or its retention, whichever is less, or until `enough` bytes are freed."""
        self._cut_log(min(keep_bytes, self.log_keep_bytes), enough)

    def lacks_space(self):
        """Whether the log or a flush has found no space, so that every write is refused."""
        return self.keys.errors.log_full or self.keys.errors.refused == Status.ERR_READ_ONLY

    def hurry(self):
        """Start the next round of maintenance now, and of compaction if the disk is low."""
        if self.wake is not None:
            self.wake.set()
        if self.compaction_wake is not None and self.disk.is_low:
            self.compaction_wake.set()

    def position_after(self, timestamp):
        """A log position from which a replica gets all of the store's own writes after `timestamp`, or the start."""
        for position, applied in reversed(self.keys.log.index):
            if applied.get(self.keys.own_origin, 0) <= timestamp:
                return position
        return self.keys.log.wal.start

    def estimate_garbage(self):
        """The bytes that compaction can free. 0 if a table is unreadable: compaction reports that itself."""
        try:
            return estimate_garbage(self.keys)
        except (ClosedError, CorruptionError, StorageError):
            return 0

    def _is_throttled(self):
        return time.monotonic() < self.disk.throttled_until

    def has_room_to_free(self):
        """Whether the disk has room for the deletion markers of more calls of `Store.free_deleted`."""
        return not self.disk.is_tight or not (
            self.keys.lsm.wants_freeze() or self.keys.lsm.flushable_bytes() or self._is_throttled()
        )

    def _free_deleted(self):
        """On a tight disk, free a large collection a memtable at a time: all its deletion markers may not fit."""
        cdef int freed = MaintenanceTuning.FREED_ENTRIES
        self.keys.defers_clears |= <bint>self.disk.is_tight
        if self.keys.all_freed or not (self.keys.defers_clears and self.disk.frees_deleted):
            return
        while freed >= MaintenanceTuning.FREED_ENTRIES and self.has_room_to_free():
            with nogil:
                self.keys.lock()
                freed = op_free(self.keys, MaintenanceTuning.FREED_ENTRIES)
                self.keys.unlock()
            self.keys.errors.check(freed)
            if self.keys.lsm.wants_freeze():
                self.freeze()
                self.hurry()
                return

    # ---- write stalls ----

    cdef int make_room_late(self) noexcept with gil:
        try:
            self._make_room()
        except BaseException as error:
            # Native callers take no exception: the status says it, and the store keeps which it was.
            self.keys.errors.stop_writing(error)
            return Status.ERR_FAILED
        return Status.OK

    cdef bint _is_crowded(self, int times) noexcept:
        return self.keys.lsm.flushable_bytes() >= times * MaintenanceTuning.FROZEN_MAX * self.memtable_bytes

    cdef object crowded(self):
        # On a full disk nothing waits: writes are refused, and nothing else.
        refuses = (
            self.keys.errors.failed or self.keys.errors.refused or self.keys.errors.log_full or self.keys.errors.lacking
        )
        return self.thread is not None and not refuses and self._is_crowded(
            MaintenanceTuning.UNCOMMITTED_FACTOR if self.flush_waits else 1
        )

    def _make_room(self):
        if self.identity_file.reached():
            self.keys.errors.attempt(NO_SPACE_FOR_IDENTITY, self.identity_file.extend_bound)
        if not self.keys.lsm.wants_freeze() or self.keys.errors.refused:
            return
        while (
            self.thread is not None
            and not self.keys.errors.failed
            and not self.keys.errors.refused
            and not self.flush_waits    # the commit may need this thread
            and (self._is_crowded(2) if self.writers_look else self._is_crowded(1) or self._is_throttled())
        ):
            # Writers outrun the flush or compaction: wait here rather than grow without bound.
            self.wake.set()
            pause(5000)
        if self.keys.errors.closed or self.keys.errors.refused:
            return
        self.freeze()
        if self.thread is None:
            self.keys.errors.attempt(NO_SPACE_TO_FLUSH, self.flush_frozen)
        else:
            self.wake.set()

    def pace_writer(self):
        """After a commit, wait as long as the disk budget says."""
        while self._may_wait() and not self.keys.errors.refused and (seconds := self.disk.delay()):
            self._await_compaction(seconds)

    def await_room(self, bint replicated):
        """After a refused write, wait a moment if it was only postponed. Returns whether to repeat it."""
        if not (self._may_wait() and self.disk.take_postponed(replicated)):
            return False
        self._await_compaction(REPEAT_POLLS * POLL_SECONDS)
        return True

    def _may_wait(self):
        """A node parks its commands instead, and the store's own threads are what a writer waits for."""
        cdef bint in_own_group = False
        if self.keys.trylock():
            in_own_group = self.keys.atomic
            self.keys.unlock()
        return not (
            self.writers_look or in_own_group
            or self.keys.errors.failed or self.keys.errors.refused == Status.ERR_FAILED
            or threading.current_thread() in (self.thread, self.compaction_thread)
        )

    def _await_compaction(self, double seconds):
        if self.thread is None:
            self.maintain()
            if self.reclaim(time.monotonic()):
                return
        time.sleep(seconds)

    # ---- flushing and cutting the log ----

    cdef object freeze(self):
        with Locked(self.keys):
            self.keys.log.index.append((self.keys.log.wal.end, vector_dict(&self.keys.applied)))
            self.keys.lsm.freeze(encode_checkpoint(self.keys, self.keys.log.wal.end, self.staging.resumable()))
            self.frozen_at = self.keys.log.wal.end
            self.keys.order.ranks_unlogged = False

    def _is_committed(self, bytes checkpoint):
        """Whether the log has no uncommitted write before a checkpoint."""
        cdef Keyspace keys = self.keys
        if keys.commits_unknown:
            # A program that writes to a node's store has taken it over.
            self.flush_waits = keys.local_changes == keys.applied_changes == 0
        else:
            self.flush_waits = keys.uncommitted.count and self._may_be_uncommitted(
                msgpack.unpackb(checkpoint, strict_map_key=False)
            )
        return not self.flush_waits

    def _may_be_uncommitted(self, dict checkpoint):
        """Search the log before a checkpoint. If it is damaged, commits must cover the checkpoint's vector."""
        cdef Keyspace keys = self.keys
        try:
            return log_has(keys, keys.uncommitted, flushed_position(keys), checkpoint["position"])
        except (StorageError, LogCutError) as error:
            if not (isinstance(error, LogCutError) or is_damage(error)):
                raise
            newest = checkpoint["applied"]
            newest[keys.own_origin] = min(newest.get(keys.own_origin, 0), keys.clock.last_ordered)
            waits = any([newest.get(origin, 0) > after for origin, after, _, _ in keys.uncommitted.items])
            if waits and (
                keys.log.wal.end - checkpoint["position"] > 2 * self.memtable_bytes
                or self._is_crowded(MaintenanceTuning.UNCOMMITTED_FACTOR)
            ):
                raise   # an idle leader may never commit again, and a restart repairs the log
            return waits

    def flush_frozen(self, bint force=False):
        """Write the frozen memory tables to files, and cut the log. Without `force`, only committed writes."""
        cdef int status
        if self.before_flush is not None:
            self.before_flush()
        while self.keys.lsm.frozen_count() > self.keys.lsm.set_aside_count():
            # A table must never know more than the log: recovery starts in the log where the table ends.
            with nogil:
                status = self.keys.write_log(True)
            self.keys.errors.check(status)
            if self.thread is not None and self.disk.postpones_flush:
                raise ReadOnlyError(errno.ENOSPC, "a flush waits for compaction to free space", self.keys.errors.path)
            with self.disk.allot(self.keys.lsm.flushable_bytes()):
                if not self.keys.lsm.flush_frozen(None if force else self._is_committed):
                    return
            self.flush_waits = False
            if self.compaction_wake is not None:
                self.compaction_wake.set()
            self._cut_log(self.log_keep_bytes, FLUSH_CUT_BYTES)
            self.disk.note_flush()

    def bypass_log_damage(self, uint64_t position, error):
        """If `error` shows damage of the retained log at `position`, checkpoint past it and raise LogDamageError.

        A reader can then resync and go on from the checkpoint. Once that is flushed, recovery starts there too.
        """
        unreadable = isinstance(error, (CorruptionError, LogCutError)) or error.errno == errno.EIO
        with Locked(self.keys):    # a segment that is being cut is gone before `start` moves
            segments = self.keys.log.wal.segments()
        if not unreadable or position < segments[0][0]:
            return
        log_event(
            "everwrite.wal", "error",
            "the log is unreadable at position %d, so a peer gets a resync: %s [event=log_damaged]", position, error
        )
        # The rest of the segment may be unreadable too.
        if self.frozen_at <= next((end for _, end in segments if position < end), position):
            self._begin_segment()
            self.freeze()
        raise LogDamageError(f"the sender's log is damaged at position {position}", position=position) from error

    def _cut_log(self, uint64_t keep_bytes, enough=None):
        """Delete the segments that neither recovery nor the retention needs, or `enough` bytes of them."""
        began = self.keys.log.wal.start
        while enough is None or self.keys.log.wal.start - began < enough:
            # One thread at a time: a deletion must be durable before the next, or a crash could leave a gap.
            with self.keys.lsm.flush_lock:
                keep = min(self._retained_from(keep_bytes), flushed_position(self.keys))
                if self.keys.lsm.closed or self.keys.log.wal.segment_start(keep) <= self.keys.log.wal.start:
                    return
                with self.keys.log.wal.pin_oldest():
                    if not self._cut_segment(keep):
                        return
                self.keys.log.wal.sync_folder()

    def _retained_from(self, uint64_t keep_bytes):
        """The position from which the log is retained, by size, by age, and by what members lack."""
        cdef uint64_t keep = self.keys.log.wal.end - keep_bytes if self.keys.log.wal.end > keep_bytes else 0
        cdef int64_t now = self.keys.clock.now_ms()
        is_unread = self.disk.log_readers.is_unread
        if self.log_keep_bytes == UINT64_MAX:
            recent_bytes = log_retention.LOG_KEEP_BYTES_MIN
            if is_unread:
                recent_bytes = min(recent_bytes, max(self._table_bytes(), log_retention.NODE_UNREAD_BYTES_MIN))
            recent = self.keys.log.wal.end - recent_bytes
            if recent > max(keep, self.keys.log.wal.start):
                keep = max(keep, min(recent, self.stable_position() or 0))
        elif is_unread and self.keys.log.wal.end > log_retention.EMBEDDED_UNREAD_BYTES:
            keep = max(keep, self.keys.log.wal.end - log_retention.EMBEDDED_UNREAD_BYTES)
        if not self.log_keep_ms:
            return keep
        # What lies before a position was written before the newest timestamp known there was given.
        old = [
            at for at, vector in list(self.keys.log.index)
            if vector and <int64_t>(max(vector.values()) >> 16) < now - self.log_keep_ms
        ]
        return max(keep, max(old, default=0))

    def _table_bytes(self):
        return sum([table.size for table in self.keys.lsm.manifest.tables])

    def _fit_log_to_data(self):
        """Size an embedded store's segments by its data. Returns whether to flush, so that an unread log can be cut."""
        readers, least = self.disk.log_readers, log_retention.EMBEDDED_SEGMENT_BYTES_MIN
        if not readers.segment_bytes_max:
            return False
        with Locked(self.keys):
            data_bytes = max(self._table_bytes(), self.keys.lsm.active.memory, least)
            self.keys.log.wal._segment_bytes = min(max(data_bytes // 4, least), readers.segment_bytes_max)
        return readers.is_unread and self.keys.log.wal.end - self.frozen_at > 2 * data_bytes

    def stable_position(self):
        """The position before which no member lacks the log, by the horizon; None if it was cut past one."""
        return log_retention.stable_position(list(self.keys.log.index), self.keys.horizon.common)

    def _cut_segment(self, uint64_t position):
        """Delete the oldest segment of the log if it ends at or before `position`. Whether it was deleted."""
        with Locked(self.keys):
            deleted = self.keys.log.wal.cut_one(position)
            self.keys.log.index = [(at, vector) for at, vector in self.keys.log.index if at >= self.keys.log.wal.start]
        return deleted

    cdef object _note_position(self):
        with Locked(self.keys):
            if self.keys.log.wal.end - self.keys.log.index[len(self.keys.log.index) - 1][0] >= INDEX_EVERY:
                self.keys.log.index.append((self.keys.log.wal.end, vector_dict(&self.keys.applied)))
            if len(self.keys.log.index) > log_retention.INDEX_ENTRIES_MAX:
                self.keys.log.index = log_retention.thinned(self.keys.log.index)

    # ---- periodic work ----

    cdef object maintain(self):
        cdef int64_t now = self.keys.clock.now_ms()
        cdef bint no_space = False
        if self.keys.errors.failed or self.keys.errors.refused == Status.ERR_FAILED:
            return
        self.disk.review()
        if self.keys.errors.lacking and self.thread is not None and time.monotonic() < self.keys.errors.retry_at:
            return
        if self.thread is None:
            self.keys.log.wal.tend()
        if self.keys.errors.log_full and time.monotonic() >= self.keys.errors.retry_at:
            # Nobody may write for long: find out whether there is space again.
            self.keys.errors.retry_at = time.monotonic() + RETRY_SECONDS
            with nogil:
                self.keys.lock()
                no_space = self.keys.log.reserve(MaintenanceTuning.PROBE_BYTES) < 0 and out_of_space()
                self.keys.unlock()
        if no_space or (self.keys.errors.lacking and not out_of_descriptors(self.keys.errors.shortage)):
            self.disk.note_failed_write()
        if (
            <uint64_t>(now + CLOCK_AHEAD_MS // 2) << 16 >= self.identity_file.limit
            or self.keys.errors.lacking & NO_SPACE_FOR_IDENTITY
        ):
            self.keys.errors.attempt(NO_SPACE_FOR_IDENTITY, self.identity_file.extend_bound)
        if self.thread is None:
            self.sync_when_due()
        self._note_position()
        self._free_deleted()
        if (
            self._fit_log_to_data()
            or self.keys.log.wal.end - self.frozen_at > 2 * self.memtable_bytes
            or (0 < self.replay_bytes < self.keys.log.wal.end - self.frozen_at and not self.flush_waits)
            or self._is_nearly_full()
            or self.keys.lsm.set_aside > SET_ASIDE_MAX
            or self.keys.order.ranks_unlogged
            or (self.disk.is_tight and self.keys.lsm.wants_freeze())    # no commit follows the freeing of entries
            or (self.disk.wants_flush and not self.keys.lsm.flushable_bytes())
        ):
            # Overwrites don't grow the memory table, but the log that a restart would have to replay.
            # Each read looks into all frozen tables. An index of ranks is in no log.
            self.freeze()
        self.keys.errors.attempt(NO_SPACE_TO_FLUSH, self.flush_frozen)
        if self.thread is None:
            self.merge_tables()

    def _is_nearly_full(self):
        """Whether to freeze ahead of the writers, at a random fill: replicas would otherwise all flush at once."""
        if self.thread is None or self.flush_waits or self.keys.lsm.frozen_count() > self.keys.lsm.set_aside_count():
            return False
        share = random.Random(self.keys.lsm.seed + self.frozen_at).uniform(EARLY_FREEZE_SHARE, 1)
        return self.keys.lsm.active.memory > share * self.memtable_bytes

    cdef object sync_when_due(self):
        cdef int status
        cdef int64_t now = self.keys.clock.now_ms()
        cdef int64_t period = MaintenanceTuning.SYNC_LATEST_MS
        if self.sync_interval:
            period = MaintenanceTuning.SYNC_INTERVAL_MS
        elif self.thread is None:
            return
        # Also if the log is synced, to refresh `durable_vector`: under load its readers rarely find the log synced.
        if (
            abs(now - self.last_sync_ms) < period
            or self.keys.errors.failed or self.keys.errors.refused == Status.ERR_FAILED
        ):
            return
        self.last_sync_ms = now
        with Locked(self.keys):
            held = vector_dict(&self.keys.applied)
        with nogil:
            status = self.keys.write_log(True)
        if status != Status.ERR_READ_ONLY:
            self.keys.errors.check(status)
            self.durable_vector = held

    cdef object merge_tables(self):
        steps = 0
        while steps < (MaintenanceTuning.STEPS_WITHOUT_THREAD if self.thread is None else 1):
            if not self._attempt_step(self.compactor.step):
                break
            steps += 1
        return steps > 0

    def reclaim(self, double now):
        """One step of the compaction thread at the steady time `now`. Returns whether there is more to do."""
        more = self._attempt_step(partial(self.reclaimer.step, now))
        # A merge holds several tables before it frees any, so the last of the reserve is for rewrites.
        return (not self.disk.is_critical and self.merge_tables()) or more

    def _attempt_step(self, step):
        if self.keys.errors.failed or self.keys.errors.failure is not None:
            return False
        if self.thread is not None and time.monotonic() < self.compact_at:
            return False
        try:
            return step()
        except ClosedError:
            return False
        except StorageError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) and not out_of_descriptors(error):
                raise
            log_event(
                "everwrite", "warning",
                "%s: a compaction is postponed: %s [event=reclaim_failed]", self.keys.errors.path, error
            )
            # Writers that wait for it leave it the room.
            seconds = URGENT_RETRY_SECONDS if self.disk.delays_writers else MaintenanceTuning.COMPACT_RETRY_SECONDS
            self.compact_at = time.monotonic() + seconds
            return False

    cdef object compact_all(self, bint keep_log):
        self.keys.errors.check_usable()
        if not keep_log:
            self._begin_segment()
        self.freeze()
        self.flush_frozen(self.keys.commits_unknown)
        self.compactor.compact_all()
        if not keep_log:
            self._cut_log(0)

    def _begin_segment(self):
        """The log is cut by whole segments: begin one, so that all before it can go."""
        cdef int status
        with nogil:
            self.keys.lock()
            status = self.keys.log.wal.begin_segment()
            self.keys.unlock()
        self.keys.errors.check(status)

    # ---- controls for the store's owner ----

    def set_log_eviction(self, bint evicts):
        """Choose whether all but the last 8 MiB of the log leave the page cache. Only for durability `always`.

        It makes writes cheaper, and a reader that is further behind has to wait for the device.
        """
        self.keys.log.wal.evicts = evicts

    def limit_replay(self, uint64_t size):
        """Also flush the memtable after each `size` bytes of log (0: stop), so that a replay of the log is short."""
        self.replay_bytes = size

    def reclaim_space(self, *, bint truncate_log=False):
        """As `Store.compact_all`, for a running node: it first waits until the writes so far are committed.

        The log is cut to its retention, or with `truncate_log` to what recovery needs. Returns False, with nothing
        merged, if the writes stay uncommitted for 5 seconds. Raises StorageError.
        """
        self.keys.errors.check_usable()
        if truncate_log:
            self._begin_segment()
        if not self._flush_committed():
            return False
        self.compactor.compact_all()
        self._cut_log(0 if truncate_log else self.log_keep_bytes)
        return True

    def trim_log(self, bint flush):
        """Cut the log to its retention. With `flush`, also flush the memtable if it alone keeps much of the log."""
        cdef uint64_t retained = self._retained_from(self.log_keep_bytes)
        if flush and retained > flushed_position(self.keys) + MaintenanceTuning.STALE_LOG_BYTES:
            self._flush_committed()
        else:
            self._cut_log(self.log_keep_bytes, TRIM_CUT_BYTES)

    def table_statistics(self):
        """The counters of the LSM tree."""
        return self.keys.lsm.statistics()

    def key_horizons(self):
        with Locked(self.keys):
            return self.keys.horizon

    def sample_garbage(self, numbers, samples, *, flushed):
        """See `garbage_shares`."""
        return garbage_shares(self.keys, numbers, samples, flushed=flushed)

    def flush_now(self):
        """Flush all that was written so far, if it is committed and fits."""
        if not self.keys.errors.lacking:
            self.keys.errors.attempt(NO_SPACE_TO_FLUSH, self._flush_committed)

    def _flush_committed(self):
        """Flush all that was written so far, once it is committed. False if that takes too long."""
        deadline = time.monotonic() + MaintenanceTuning.COMMIT_WAIT_MS / 1000.0
        position = None
        while True:
            # Another frozen table would only queue behind one that waits.
            if position is None and not self.flush_waits:
                self.freeze()
                position = self.frozen_at
            self.flush_frozen()
            if position is not None and flushed_position(self.keys) >= position:
                return True
            if self.keys.errors.closed or time.monotonic() > deadline:
                return False
            pause(20000)
