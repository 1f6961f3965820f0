"""A frozen moment of a store; see frozen.pxd."""

from everwrite.bindings.mapping cimport StoreMapping
from everwrite.crdt.clock cimport vector_merge
from everwrite.crdt.digest cimport leaves_bytes
from everwrite.crdt.partitions cimport leaf_set_bytes, leaf_set_load
from everwrite.replica.checkpoint cimport encode_checkpoint
from everwrite.replica.commit cimport Committer
from everwrite.replica.maintenance cimport SET_ASIDE_URGENT
from everwrite.replica.store cimport Store
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport merge_to_table
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.lsm_view cimport view_of_version
from everwrite.storage.merge_iterator cimport Merge, merge_add_memtable, merge_free, merge_init
from everwrite.storage.versions cimport PinnedVersions, Version, pin_current
from everwrite.util.status cimport Status, check

from everwrite.replica.locking import Locked


cdef class NoCommits(Committer):
    """A snapshot or a secondary store appends nothing, and must not commit the log of its writer."""

    cdef int commit(self) noexcept nogil:
        return Status.OK

    cdef int commit_held(self) noexcept nogil:
        self.keys.unlock()
        return Status.OK

    cdef int settle(self, int status, int committed) except? -1:
        return self.keys.errors.check(status)


cdef class FrozenStore(StoreMapping):
    """A store that shows what `parent` held when it was made. Everything that reads works on it; writes are refused.

    It is no store of its own: no files, no log, no threads. Let go of it with `let_go`.
    """

    def __cinit__(self, *args, **kwargs):
        self.errors.snapshot = True
        self.committer = self.purger.committer = NoCommits(self.keyspace, self.maintenance)

    def __init__(self, *args, **kwargs):
        raise TypeError("a snapshot is made by Database.snapshot")

    @classmethod
    def for_inspection(cls, Store parent not None):
        """As `for_backup`, with the leaves of the digest at that moment in `digest_at_start`."""
        return cls._with_files(parent, True)

    @classmethod
    def for_backup(cls, Store parent not None):
        """As `of`, with what a copy needs besides: `manifest`, `checkpoint`, `identity`; durable in the log."""
        return cls._with_files(parent, False)

    @classmethod
    def _with_files(cls, Store parent, bint with_digest):
        cdef Lsm lsm = parent.keyspace.lsm
        cdef FrozenStore self
        cdef int status
        parent.errors.check_usable()
        # The manifest changes a moment after the version: neither does while its lock is held.
        with lsm.manifest_lock:
            self = cls.of(parent, True, with_digest)
            self.manifest = lsm.manifest._replace(next_number=lsm.next_number, version=lsm.format_version)
        self.identity_file.identity = parent.identity_file.identity
        with nogil:
            status = parent.keyspace.write_log(True)
        try:
            parent._check(status)
        except BaseException:
            self.let_go()
            raise
        return self

    @classmethod
    def of(cls, Store parent not None, bint with_checkpoint=False, bint with_digest=False):
        """Freeze `parent` as it is now. Costs the same for any amount of data.

        Raises ClosedError, and StorageError when the store stopped after a failure.
        """
        cdef FrozenStore self = cls.__new__(cls)
        cdef PinnedVersions pinned
        cdef int copied
        with Locked(parent.keyspace):
            parent.errors.check_usable()
            if parent.keyspace.lsm.active.count:
                # Without a checkpoint: many snapshots must not become many table files.
                parent.keyspace.lsm.freeze(None)
            if with_checkpoint:
                self.checkpoint = encode_checkpoint(parent.keyspace, parent.log.wal.end)
                self.log_end = parent.log.wal.end
            if with_digest:
                self.digest_at_start = leaves_bytes(parent.keyspace.leaves)
            pinned = pin_current(parent.keyspace.lsm.versions)
            self.clock.max_drift_ms = parent.clock.max_drift_ms
            self.clock.last = parent.clock.last
            self.clock.manual_ms = parent.clock.now_ms()
            self.keyspace.live_keys = parent.keyspace.live_keys
            self.keyspace.reserved_keys = parent.keyspace.reserved_keys
            self.keyspace.policies, self.keyspace.has_policies = parent.keyspace.policies, parent.keyspace.has_policies
            self.keyspace.placement, self.keyspace.displaced = parent.keyspace.placement, parent.keyspace.displaced
            self.keyspace.own_origin = parent.keyspace.own_origin
            copied = vector_merge(&self.keyspace.applied, &parent.keyspace.applied)
            check(copied)
            self.keyspace.horizon = parent.keyspace.horizon
            leaf_set_load(&self.keyspace.unfilled, leaf_set_bytes(&parent.keyspace.unfilled))
            self.keyspace.unheld = parent.keyspace.unheld
            self.pinned = pinned
            self.keyspace.lsm = view_of_version(parent.keyspace.lsm, pinned)
            self.parent = parent
            self.keyspace.mutex_owner = parent.keyspace
            self.keyspace.mutex = parent.keyspace.mutex
            self.errors.path = parent.path
            self.durability = parent.durability
            self.store_id = parent.store_id
            self.files = parent.files
            self.log.wal = parent.log.wal
            self.errors.refused = Status.ERR_READ_ONLY
            self.errors.closed = False
            self.errors.failed = Status.OK
            parent.snapshots.add(self)
        if parent.maintenance.wake is not None and parent.keyspace.lsm.set_aside > SET_ASIDE_URGENT:
            parent.maintenance.wake.set()
        return self

    def write_memory(self, str path, number):
        """Write what no table holds yet to the table file `path`. Returns its `manifest.TableInfo`; None: nothing."""
        cdef Version* version
        cdef Merge merge
        cdef size_t i
        with nogil:
            version = self.pinned.hold()
        try:
            check(merge_init(&merge, version.frozen_count))
            try:
                for i in range(version.frozen_count):
                    merge_add_memtable(&merge, version.frozen[i])
                return merge_to_table(
                    self.files, BlockCache(self.files, 0, bypass=True), path, number, (number, number), &merge,
                    version.tables.count == 0,
                )
            finally:
                merge_free(&merge)
        finally:
            with nogil:
                self.pinned.release(version)

    def let_go(self):
        """Answer ClosedError from here on, and let go of the memory and files. Idempotent."""
        if self.errors.closed:
            return
        self.errors.closed = True
        with nogil:
            self.lock()
        self.errors.failed = Status.ERR_CLOSED
        try:
            self.parent.snapshots.discard(self)
        finally:
            # A WeakSet runs Python, in which a signal handler may raise.
            self.unlock()
            with nogil:
                self.pinned.unpin()
                self.parent.keyspace.lsm.versions.bury()

    def maintain(self):
        """Nothing: the store that this is of maintains itself."""

    def commit_log(self):
        """Nothing: there is nothing to commit."""

    def _forked(self):
        """In the child of a fork it is closed, as the store is that it is of."""
        self.errors.failed = Status.ERR_CLOSED
        self.errors.closed = True
        self.errors.forked = True
