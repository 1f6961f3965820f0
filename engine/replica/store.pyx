"""Opening and closing a store, and its Python interface; see store.pxd.

`database.Database` puts the Python mapping on top.
"""

cimport cython
from cpython.ref cimport Py_INCREF
from libc.stdint cimport INT64_MAX, int64_t, uint64_t

import os
import time
import weakref
from contextlib import suppress
from functools import partial

from everwrite.crdt.clock cimport Vector, vector_dict, vector_free, vector_init, vector_load
from everwrite.crdt.digest cimport leaves_bytes, leaves_root
from everwrite.crdt.guarded_clock cimport GuardedClock
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport SPACE_SYSTEM
from everwrite.types.bounded_counters.bounded_counters cimport BoundedCounters
from everwrite.keys.changes.change_log cimport ChangeLog
from everwrite.types.lists.deques cimport Deques
from everwrite.keys.error_state cimport NO_SPACE_FOR_IDENTITY, ErrorState
from everwrite.keys.ttl.expiry cimport ReapBound, ReapScan, op_next_expiry, op_reap, reap_due
from everwrite.types.hyperloglog.hyperloglog cimport Sketches
from everwrite.keys.freeing cimport op_free
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.sampling cimport Sampler
from everwrite.types.lists.sequences cimport Sequences
from everwrite.replica.checkpoint cimport flushed_position
from everwrite.replica.commit cimport Committer, uncertain
from everwrite.replica.receiving.dependencies cimport positions_of_transactions
from everwrite.replica.log.frames cimport note_gap
from everwrite.replica.sharding.holdings cimport FILLED, UNFILLED, unfilled_partitions
from everwrite.replica.space.horizon cimport raise_horizon
from everwrite.replica.identity_file cimport IdentityFile
from everwrite.replica.receiving.inbound cimport BatchApplier
from everwrite.replica.maintenance cimport Maintenance
from everwrite.replica.sharding.purge cimport Purger
from everwrite.replica.sending.recent_batches cimport RecentBatches
from everwrite.replica.recovery cimport recover
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status
from everwrite.util.threads cimport ew_recursive_mutex_init, pthread_mutex_init
from everwrite.wal.format cimport WAL_HEADER_BYTES

from everwrite.crdt.selection import select_changes
from everwrite.errors import EverwriteError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.replica.background import close_in_forks
from everwrite.replica.locking import Locked
from everwrite.replica.receiving.pull_ahead import needs_ahead
from everwrite.replica.log import log_retention
from everwrite.replica.options import choice_of, number_of, path_of
from everwrite.replica.repair.range_sums import sums_of_leaves
from everwrite.replica.sending.resync import read_state, resync_batches
from everwrite.replica.sending.stream_start import open_stream
from everwrite.replica.statistics import store_statistics
from everwrite.util.logs import log_event
from everwrite.wal.recovery import SEGMENT_BYTES_MIN

DURABILITIES = ("always", "interval", "os")


# A `Scan` in the same garbage cycle needs the components while it is deallocated.
@cython.no_gc_clear
cdef class Store:
    """A store of typed keys in one directory. `api.database.open_database` documents the options.

    Thread safety: all methods may be called from any thread.
    """

    def __cinit__(self, *args, **kwargs):
        # Assembled before it is opened, so that using a store that failed to open raises ClosedError.
        self.clock = GuardedClock(0)
        self.errors = ErrorState()
        self.identity_file = IdentityFile(self.clock, self.errors)
        self.log = ChangeLog(self.errors, self.identity_file)
        self.keyspace = Keyspace(self.clock, self.log)
        self.receiver = BatchApplier(self.keyspace)
        self.maintenance = Maintenance(self.keyspace, self.identity_file, self.receiver.staging)
        self.committer = Committer(self.keyspace, self.maintenance)
        self.purger = Purger(self.keyspace, self.committer)
        self.recent_batches = RecentBatches()
        self.sketches = Sketches(self.keyspace)
        self.bounded_counters = BoundedCounters(self.keyspace)
        self.sequences = Sequences(self.keyspace)
        self.deques = Deques(self.keyspace)
        self.sampler = Sampler(self.keyspace)
        self.snapshots = weakref.WeakSet()

    def __init__(
        self,
        path,
        durability="always",
        *,
        create=True,
        max_clock_drift_ms=500,
        memtable_bytes=64 << 20,
        block_cache_bytes=256 << 20,
        mapped_reads=True,
        log_keep_bytes=256 << 20,
        log_keep_seconds=0,
        segment_bytes=64 << 20,
        files=None,
        background=True,
        store_id=None,
        now_ms=0,
        note_conflicts=False,
        boot_id=None,
        pack_bytes=None,
        table_bytes=None,
        ask_peers=None,
    ):
        cdef Maintenance maintenance = self.maintenance
        if self.keyspace.lsm is not None:
            raise RuntimeError(f"{self.path}: this object was opened before; make another one with everwrite.open")
        durability = choice_of("durability", durability, DURABILITIES)
        self.errors.path = path_of(path)
        self.durability = durability
        self.committer.sync_always = durability == "always"
        self.files = PosixFiles() if files is None else files
        maintenance.sync_interval = durability == "interval"
        maintenance.log_keep_bytes = <uint64_t>-1
        is_automatic = log_keep_bytes == "auto"
        if is_automatic:
            maintenance.log_keep_bytes = log_retention.EMBEDDED_KEEP_BYTES
        elif log_keep_bytes is not None:
            maintenance.log_keep_bytes = number_of("log_keep_bytes", log_keep_bytes, 0)
        maintenance.log_keep_ms = 1000 * min(number_of("log_keep_seconds", log_keep_seconds, 0), 10**12)
        maintenance.memtable_bytes = number_of("memtable_bytes", memtable_bytes, 1)
        segment_bytes = number_of("segment_bytes", segment_bytes, SEGMENT_BYTES_MIN)
        if pack_bytes is not None:
            pack_bytes = number_of("pack_bytes", pack_bytes, 0)
        tables = {
            "block_cache_bytes": number_of("block_cache_bytes", block_cache_bytes, 0),
            "mapped_reads": mapped_reads,
            "table_bytes": None if table_bytes is None else number_of("table_bytes", table_bytes, 0),
        }
        self.clock.max_drift_ms = number_of("max_clock_drift_ms", max_clock_drift_ms, 0)
        self.clock.manual_ms = now_ms
        if store_id is None:
            store_id = int.from_bytes(os.urandom(6), "big")
        if not create and not self.files.exists(self._file("IDENTITY")):
            raise StorageError(f"{self.path}: no store here, and none is to be made")
        self.files.mkdir(self.path)
        self.lock_file = self.files.lock(self._file("LOCK"))
        self.errors.failed = Status.OK
        self.keyspace.notes.wanted = note_conflicts
        try:
            self.disk.attach(self.files.volume_of(self.lock_file), self.path)
            tables["memtable_bytes"] = maintenance.memtable_bytes = self.disk.fit_buffer(maintenance.memtable_bytes)
            segment_bytes = self.disk.fit_buffer(2 * segment_bytes) // 2    # the next one is allocated ahead
            self.torn_bytes = recover(
                self.keyspace, self.identity_file, self.files, self.path, store_id, tables, segment_bytes,
                self.committer.sync_always, boot_id, pack_bytes, self.receiver.staging, ask_peers,
            )
            self.disk.log_readers = log_retention.LogReaders(
                self.files, self._file("wal/unread"), adapts=is_automatic or log_keep_bytes is None,
                segment_bytes_max=segment_bytes if is_automatic else 0,
                # A restored store has a new id too, and an empty log.
                is_new=self.identity.store_id == store_id and self.log.wal.end - self.log.wal.start == WAL_HEADER_BYTES,
            )
            maintenance.prepare()
            self.store_id = self.identity.store_id
            self.log.transactions.assume(vector_dict(&self.keyspace.applied))
            maintenance.frozen_at = flushed_position(self.keyspace)
            maintenance.durable_vector = vector_dict(&self.keyspace.applied)
            self.disk.review()
        except BaseException:
            self.errors.failed = Status.ERR_CLOSED
            self.lock_file.release()
            raise
        self.errors.closed = False
        close_in_forks(self)
        if not now_ms and (ahead_ms := clock_of(self).ahead_ms):
            log_event(
                "everwrite.clock", "warning",
                "%s: its timestamps are %.1f s ahead of the wall clock, so other stores refuse its updates: check the "
                "system clock, then run `everwrite repair-clock` [event=clock_ahead]", self.path, ahead_ms / 1000,
            )
        if background:
            maintenance.start(self)

    @property
    def path(self):
        """The store's directory."""
        return self.errors.path

    @property
    def identity(self):
        """The `Identity` that the store has persisted."""
        return self.identity_file.identity

    @property
    def predecessor(self):
        """The `Predecessor` of this run."""
        return self.identity_file.identity.predecessor

    @property
    def damaged_origin(self):
        """The newest origin of this store whose synced log may have lost its end; 0 if none, or without `boot_id`."""
        origin = 0 if self.log.wal.watermark is None else self.log.wal.watermark.damaged_origin
        return origin if origin >> 16 == self.store_id else 0

    @property
    def _keyspace(self):
        return self.keyspace

    def _file(self, name):
        return os.path.join(self.errors.path, name)

    # ---- closing and failures ----

    def close(self):
        """Stop, make everything durable, and let go of the directory. Idempotent.

        Raises StorageError when the log can't be made durable; the store is closed all the same. What a signal
        handler raises meanwhile (KeyboardInterrupt) is raised when it is closed.
        """
        cdef bint served
        if self.errors.closed:
            return
        # Queued repairs live in memory only. A store that can't write them is still closed.
        with suppress(EverwriteError):
            while self.run_repairs():
                pass
        self.errors.closed = True
        with nogil:
            # From here on no other thread gets past the lock to what is taken apart below.
            self.lock()
            served = not self.errors.failed
            if served:
                self.errors.failed = Status.ERR_CLOSED
            self.unlock()
        interruption = self.maintenance.stop()
        try:
            if served and self.errors.failure is None:
                self._check(uncertain(self.keyspace.write_log(True)))
                self.maintenance.finish()
                self.log.wal.close()
                sign_off = partial(self.identity_file.sign_off, self.log.wal.end, self.keyspace.last_timestamp() > 0)
                self.errors.attempt(NO_SPACE_FOR_IDENTITY, sign_off)
        finally:
            try:
                self.disk.detach()
                self.receiver.joins.forget_idle(True)
                self.log.wal.abandon()
                for snapshot in self._open_snapshots():
                    snapshot.let_go()
                self.keyspace.lsm.close()
            finally:
                self.lock_file.release()
        if interruption is not None:
            raise interruption

    def closing(self):
        """Whether `close` was called."""
        return bool(self.errors.closed)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()

    def _open_snapshots(self):
        with Locked(self.keyspace):
            return list(self.snapshots)

    def _forked(self):
        """In the child of a fork: the files are the parent's, and whoever held the locks isn't here."""
        # Never deallocated here: that would delete the parent's obsolete tables, and wait for its threads.
        Py_INCREF(self)
        ew_recursive_mutex_init(self.keyspace.mutex)
        pthread_mutex_init(&self.keyspace.lsm.versions.mutex, NULL)
        self.log.wal.abandon(forked=True)
        self.errors.failed = Status.ERR_CLOSED
        self.errors.closed = True
        self.errors.forked = True
        self.maintenance.thread = None
        for snapshot in list(self.snapshots):
            Py_INCREF(snapshot)
            snapshot._forked()

    def stop_writing(self, error):
        """Refuse all writes from now on, because of this exception, unless there was one before."""
        self.errors.stop_writing(error)

    @property
    def failed_with(self):
        """The exception after which this store stopped accepting writes for good, or None."""
        return self.errors.failure

    @property
    def read_only_because(self):
        """The exception for want of space after which writes are refused at the moment, or None."""
        return self.errors.shortage if self.errors.lacking else None

    # ---- maintenance ----

    @property
    def disk(self):
        """The store's `DiskBudget`."""
        return self.maintenance.disk

    @property
    def crowded(self):
        """Whether writers outrun the flush of memory tables, and should wait.

        A writer waits in its commit then, which may take seconds. Who has better to do than that sets
        `maintenance.writers_look`, and looks here before it writes: then no commit waits before there is twice as much.
        """
        return self.maintenance.crowded()

    def maintain(self):
        """What the background threads do, ten times a second; call it when opened with `background=False`.

        Extends the clock's bound, flushes frozen tables, cuts the log; without threads it compacts and syncs
        (durability `interval`), too.
        """
        self.receiver.joins.forget_idle(False)
        self.maintenance.maintain()

    def sync_when_due(self):
        """Sync the log if that is due: every second with durability `interval`, else after 5 seconds unsynced."""
        self.maintenance.sync_when_due()

    def merge_tables(self):
        """Continue merging sorted runs if there are too many. Returns whether it did."""
        return self.maintenance.merge_tables()

    def compact_all(self, bint keep_log=False):
        """Merge all that is held into one run; cut the log to what recovery needs, unless `keep_log`."""
        self.maintenance.compact_all(keep_log)

    def _checkpoint(self):
        self.maintenance.freeze()
        self.maintenance.flush_frozen(force=True)

    def commit_log(self):
        """Make all that was applied or written reach the log, as durably as this store was opened for.

        Raises StorageError when that fails; the store serves nothing from then on.
        """
        self.committer.checked_commit(0)

    def enable_lifetime_records(self, bint enabled=True):
        """Choose whether TTLs are written as entries, which release 0.6 cannot read, or as registers."""
        self.keyspace.writes_lifetimes = enabled

    # ---- large deletes ----

    def defer_freeing(self):
        """From now on, deleting a large collection only hides its entries. The caller has to call `free_deleted`."""
        self.keyspace.defers_clears = True
        self.disk.frees_deleted = False

    def free_deleted(self, int limit=1000):
        """Free about `limit` entries of deleted collections. Returns how many: fewer than `limit` when done."""
        cdef int status
        if self.errors.closed or self.keyspace.all_freed:
            return 0
        with nogil:
            self.lock()
            status = op_free(self.keyspace, limit)
            self.unlock()
        return self._check(status)

    # ---- expiry ----

    def reap_expired(
        self, int limit=1000, *, bound=None, bint defer_foreign=True, bint commit=True, ReapScan scan=None
    ):
        """Remove expired keys, about `limit` keys and elements at a time. Returns less than `limit` when done.

        `bound`: an `ExpiryBound`, to remove only keys that no other replica can still extend; None removes without
        waiting. `defer_foreign`: leave a key whose TTL another store set to that store for a minute. Without `commit`,
        the next commit makes the removals durable. A `scan` also bounds the keys that a call passes over.
        """
        cdef ReapBound native
        cdef ReapBound* wanted = NULL
        cdef Vector seen
        cdef int status = 0
        if self.errors.closed or (defer_foreign and not reap_due(self.keyspace)):
            return 0
        vector_init(&seen)
        try:
            if bound is not None:
                wanted = &native
                native.before_ms = bound.before_ms
                native.seen = NULL
                if bound.seen is not None:
                    vector_load(&seen, bound.seen)
                    native.seen = &seen
            with nogil:
                self.lock()
                status = op_reap(self.keyspace, limit, wanted, defer_foreign, scan)
                self.unlock()
        finally:
            vector_free(&seen)
        return self.committer.checked_commit(status) if commit else self._check(status)

    @property
    def reap_due(self):
        """Whether `reap_expired` may have work: a cheap check that can be true in vain."""
        return not self.errors.closed and reap_due(self.keyspace)

    @property
    def may_have_ttls(self):
        """Whether any key or field may have an expiry time: a cheap check that can be true in vain."""
        return self.keyspace.next_deadline != INT64_MAX

    def next_expiry_ms(self, int64_t after_ms):
        """The earliest expiry time after `after_ms` (Unix milliseconds) of any key not removed yet, or None."""
        cdef int64_t found
        with nogil:
            self.lock()
            found = op_next_expiry(self.keyspace, after_ms)
            self.unlock()
        if found < 0:
            self._check(<int>found)
        return found or None

    @property
    def repair_queue(self):
        """The repairs that wait for `run_repairs`."""
        return self.receiver.settler.repair_queue

    def run_repairs(self, int limit=1000):
        """Make up to `limit` of the repairs that had to wait while the store was read-only. Returns their number."""
        made = 0 if self.errors.closed else self.receiver.settler.repair_queue.repair(limit)
        return self.committer.checked_commit(made) if made else 0

    def reclaim(self):
        """One step of the compaction thread. Returns whether there is more to do."""
        return self.maintenance.reclaim(time.monotonic())

    # ---- what it holds ----

    @property
    def origin(self):
        """The 64-bit origin of this store's own updates: store id (48 bits) and incarnation (16)."""
        return self.keyspace.own_origin

    def applied_dict(self):
        """The applied vector as a new dict of origin to timestamp."""
        with Locked(self.keyspace):
            return vector_dict(&self.keyspace.applied)

    @property
    def durable_applied(self):
        """The applied vector as far as it is known to be on the device (dict of origin to timestamp)."""
        with Locked(self.keyspace):
            end = self.log.wal.end
            held = vector_dict(&self.keyspace.applied)
        if self.log.wal.durable >= end:
            self.maintenance.durable_vector = held
        return dict(self.maintenance.durable_vector)

    def durable_vector_now(self):
        """The applied vector as it is now, made durable."""
        held = self.applied_dict()
        self.committer.sync()
        return held

    def key_horizons(self):
        """The `Horizon`, with the higher vectors of the keys that fewer members hold."""
        return self.maintenance.key_horizons()

    def raise_horizon(self, horizon, holders=None, *, bint wait=True, keys=None):
        """Raise the horizon, durably on return if `wait`; whoever calls it answers for `stability.stable_horizon`.

        `holders`: `stability.holders` of what the horizon is then. With a `KeyFilter`, it rises only for these `keys`.
        """
        if keys is None or keys:
            raise_horizon(self.keyspace, horizon, holders, b"" if keys is None else keys.encode())
        if wait:
            self.committer.sync()

    def system_write(self, bytes name not None):
        """The newest write of a system register: (origin, timestamp, value), or None."""
        cdef Slice key = bytes_slice(name)
        cdef int status
        with Locked(self.keyspace):
            with nogil:
                status = Status.ERR_FAILED if self.errors.failed else self.keyspace.load(SPACE_SYSTEM, key)
            self._check(status)
            if status == 1 and self.keyspace.head.has_register and not self.keyspace.head.tombstone:
                dot = self.keyspace.head.dot
                return dot.origin, dot.timestamp, slice_bytes(self.keyspace.head.value)
            return None

    @property
    def newest_timestamp(self):
        """The newest timestamp of this store's own updates; 0 when it made none."""
        cdef uint64_t newest
        with nogil:
            self.lock()
            newest = self.keyspace.last_timestamp()
            self.unlock()
        return newest

    @property
    def local_changes(self):
        """How many changes this store has made since it was opened."""
        return self.keyspace.local_changes

    @property
    def user_changes(self):
        """How many updates of users' keys, local and remote, were merged since this store was opened."""
        return self.keyspace.user_change_count

    def digest(self):
        """16 bytes that tell what users' keys hold: stores that show the same have the same.

        Keys past their deadline count until they are removed. Cheap: the sums are kept by every write.
        """
        with Locked(self.keyspace):
            return leaves_root(self.keyspace.leaves)

    def digest_leaves(self):
        """The leaves of the Merkle tree: 16,384 times 16 bytes, by the upper 14 bits of the key's position."""
        with Locked(self.keyspace):
            return leaves_bytes(self.keyspace.leaves)

    def set_time(self, int64_t ms):
        """Use `ms` (Unix milliseconds) as the wall clock from now on; 0: the system's. For simulations."""
        self.clock.manual_ms = ms

    @property
    def simulates_time(self):
        """Whether `set_time` or `now_ms` has replaced the system's clock."""
        return self.clock.manual_ms != 0

    def wall_ms(self):
        """The wall clock that this store goes by, Unix milliseconds."""
        return self.clock.now_ms()

    cdef uint64_t average_change_bytes(self) noexcept nogil:
        cdef uint64_t changes = self.keyspace.local_changes + self.keyspace.applied_changes
        return self.log.wal.appended_bytes // changes + 1 if changes else 128

    def statistics(self):
        """Counters and sizes as a flat dict of name to int."""
        return store_statistics(self)

    # ---- sending ----

    def open_stream(self, since, store_ids=None, partitions=None, int bits=0, withheld=None):
        """A `Stream` of all that a store whose applied vector is `since` lacks.

        `since`: mapping of origin to timestamp. `store_ids`: only origins of these stores; None: all.
        `partitions`: a bitmap (see `partitions.PartitionSet`), only users' keys in these of 2 ** `bits` partitions;
        None: all. `withheld`: a `KeyFilter` of keys that the receiver will not get, so their horizon does not matter.
        Raises LogCutError when the log no longer reaches back that far, or this store may have collected what
        the receiver still has: use `resync_batches` first.
        """
        return open_stream(self, since, store_ids, partitions, bits, withheld)

    def resync_batches(
        self, since, store_ids=None, partitions=None, int bits=0, progress=None, withheld=None, cursor=None
    ):
        """Yield batches of the full states of all keys that `since` doesn't cover, and a claim at the end.

        For a receiver that the log no longer serves. Applied in order by `apply`, they bring it to
        what this store held at the start; then a stream goes on. The whole keyspace is read, a few thousand keys for a
        batch: one may hold no state at all.

        `partitions`: a bitmap (see `partitions.PartitionSet`), of users' keys only those in these of 2 ** `bits`
        partitions, as far as they are filled here. Then only updates of origins of `store_ids` (None: all) are claimed,
        and only states that hold some of these are sent. So it is also for whoever wants all, and
        names `store_ids`, while this store has yet to fill some.

        `progress` is called with the number of keys looked at so far, deleted ones among them. `withheld` is as in
        `open_stream`. A `ResyncCursor` that an earlier call has used continues that resync, if it is still valid.
        """
        yield from resync_batches(self.keyspace, since, store_ids, partitions, bits, progress, withheld, cursor)

    def unfinished_transfers(self):
        """How much has arrived of what this store is receiving: batches by a resync's id, parts by a state's name."""
        return self.receiver.staging.unfinished(bool(self.receiver.joins.joins))

    def select_changes(self, bytes batch not None, bytes partitions not None, int bits, bytes passed=None):
        """Of a batch of another store's changes those in some partitions: see `selection.select_changes`."""
        return select_changes(batch, partitions, bits, passed, self.keyspace.placement)

    def key_state(self, bytes key not None):
        """The whole state of a key as bytes, for a peer that asked with a `Need`.

        `key`: space byte and key, as in `Need.namespace_key`. Durable before it is returned.
        Raises TooLargeError above 1 GiB.
        """
        return read_state(self.keyspace, key, False)

    def outgoing_state(self, bytes key not None):
        """As `key_state`, but a large state comes as `StateParts`, and may have any size."""
        return read_state(self.keyspace, key, True)

    # ---- receiving ----

    def apply_batch(self, bytes batch not None):
        """Apply a batch from another store; durable after `commit_log`.

        Returns None, or a `Need`: a change builds on updates that this store lacks. Nothing of its atomic
        group is applied then. Hand the sender's `key_state` to `supply_state`, which keeps it until all that
        the group needs is there, and apply the batch again: what is in is skipped.
        Raises GapError (the batch starts beyond what this store holds), ProtocolError (malformed),
        ClockDriftError, TooLargeError; nothing was applied then.
        """
        return self.receiver.apply_batch(batch, None)

    def apply_in_order(self, bytes batch not None, waived not None):
        """As `apply_batch`, but stop at a group that overwrites or removes an update which this store lacks.

        Returns that update as a `Dependency` then. Updates of the stores whose ids are in `waived` are not awaited.
        """
        return self.receiver.apply_batch(batch, waived)

    def transaction_positions(self, states=None):
        """The vector that another store must apply before it joins these states of this store (None: any states).

        They then show no part of a multi-key group there. Raises ProtocolError for a malformed state.
        """
        return positions_of_transactions(self.keyspace, states)

    def needs(self, bytes batch not None, size_t limit):
        """Up to `limit` `Need`s that `apply_batch(batch)` is going to return, as far as can be told beforehand.

        So that a receiver can ask for many keys at once. Of each key only the first group that isn't applied
        yet counts: whether a later one fits depends on that. Raises ProtocolError as `apply_batch`.
        """
        return self.receiver.needs(batch, limit, set())

    def needs_ahead(self, batches):
        """The `Need`s that an iterable of a stream's next batches is likely to have, for about 8 MiB of states.

        Raises ProtocolError as `apply_batch`.
        """
        return needs_ahead(self.receiver, batches)

    def supply_state(self, need, bytes state not None):
        """Keep the state of the key that `need` (a `Need`) names, as the sender's `key_state` gave it.

        Or a part of it (`parts.split_state`); returns whether the state is whole now. It is joined with
        the group that needs it, once all that the group needs is there. Raises ProtocolError when it isn't
        that key's state or doesn't reach what was needed, ClockDriftError when it holds a timestamp too far
        ahead, ReadOnlyError when the disk has no room for it.
        """
        return self.receiver.staging.supply_state(need, state)

    def settle(self, bytes batch not None):
        """Do a portion of what `apply_batch(batch)` has to do at the end of a resync; False when little is left of it.

        That may take long, and others can use the store between two portions. Raises as `apply_batch`.
        """
        return self.receiver.settle(batch)

    def claim(self, vector not None):
        """Take all up to `vector`, a mapping of origin to timestamp, for applied: what there is of it came as states.

        Whoever calls it answers for that. The log lacks it, as after a resync. Durable after `commit_log`.
        """
        self.receiver.claim(vector)

    def note_gap(self, vector):
        """Note in the log that it lacks some of the updates up to `vector`, a mapping of origin to timestamp.

        A stream to a receiver that doesn't hold all up to there raises LogCutError from now on, where it would pass
        over the gap: the receiver takes a resync, which brings what this store holds. Durable after `commit_log`.
        """
        note_gap(self.keyspace, vector)

    # ---- partitions ----

    @property
    def placement(self):
        """The `PlacementRule` that maps keys to partitions. Stores that stream by partition must share it."""
        return self.keyspace.placement

    @property
    def has_displaced_keys(self):
        """Whether a hash tag or a pinned bucket has decided the partition of any key here."""
        return self.keyspace.displaced

    def mark_unfilled(self, bytes partitions not None, int bits):
        """Note that this store may lack keys of some of 2 ** `bits` partitions (see `partitions.PartitionSet`).

        From then on a key that isn't there is one that never came; before, and after `mark_filled`, it is one that
        was deleted, if `applied` or the horizon covers what others have of it. To be called before the first
        stream that wants a partition is opened. Durable when it returns.
        """
        self.purger.mark(UNFILLED, PartitionSet(partitions, bits))
        self.committer.sync()

    def mark_filled(self, bytes partitions not None, int bits):
        """Take `mark_unfilled` back: by a stream and from other replicas, all of these partitions is here now.

        Durable when it returns: only then may others be told.
        """
        self.purger.mark(FILLED, PartitionSet(partitions, bits))
        self.committer.sync()

    def trust_horizons(self, store_ids not None):
        """Lower the guards of received changes by the announced horizons that any of these stores has reported for.

        The filled partitions must have every update behind such a horizon. See `stability.encode_announcement`. A store
        trusts none when it is opened.
        """
        self.receiver.stable_guards.trust(store_ids)

    def unfilled_partitions(self, int bits):
        """The bitmap of those of 2 ** `bits` partitions of which this store may lack keys."""
        return unfilled_partitions(self.keyspace, bits)

    def purge(self, bytes partitions not None, int bits, size_t keys_max=1000):
        """Let go of all keys of these partitions, here only: nothing is deleted, and no other store hears of it.

        `partitions`: a bitmap of 2 ** `bits` partitions, see `partitions.PartitionSet`. Takes out up to `keys_max` keys
        and returns a measure of what it has done; to be called until it returns 0: nothing is left then. Partitions may
        join on the way. All are unfilled from the first call with them on. What a crash leaves is found by the calls
        that follow it. Snapshots keep what they show.
        """
        return self.purger.purge(partitions, bits, keys_max)

    def partition_digest(self, size_t partition, int bits):
        """16 bytes that tell what the keys of one of 2 ** `bits` partitions hold: as `Store.digest`."""
        return sums_of_leaves(self.digest_leaves(), [<object>partition << (64 - bits)], bits)


def clock_of(Store store not None):
    """The store's `GuardedClock`."""
    return store.clock


def take_timestamp(Store store not None):
    """A timestamp above all that the store has issued or seen; it never issues it again."""
    cdef uint64_t taken
    with nogil:
        store.lock()
        taken = store.clock.tick()
        store.unlock()
    return taken
