"""Commits; see commit.pxd."""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.maintenance cimport Maintenance
from everwrite.util.gil_gate cimport gate_enter, gate_leave
from everwrite.util.status cimport Status
from everwrite.util.threads cimport ew_position

# One for all stores, as the GIL is.
cdef uint64_t _gate = 0


cdef class Committer:
    """Commits the log of a keyspace, in groups where several threads write."""

    def __cinit__(self, Keyspace keys not None, Maintenance maintenance not None):
        self.keys = keys
        self.maintenance = maintenance

    cdef int commit(self) noexcept nogil:
        cdef int status = Status.OK
        if self.keys.errors.failed or self.keys.errors.refused == Status.ERR_FAILED:
            return Status.ERR_FAILED
        if self.sync_always and not self.keys.atomic:
            return self._commit_to(self.keys.log.wal.end)
        # Inside of an atomic group this thread has the lock, for which whoever leads a group commit may wait.
        if (
            self.keys.log.wal.end != self.keys.log.wal.written
            or (self.sync_always and self.keys.log.wal.durable < self.keys.log.wal.written)
        ):
            status = self.keys.write_log(self.sync_always)
            if status < 0:
                return uncertain(status)
        return self._tend()

    cdef int commit_held(self) noexcept nogil:
        cdef uint64_t wanted = self.keys.log.wal.end
        cdef int status = Status.OK
        if self.keys.errors.failed or self.keys.errors.refused == Status.ERR_FAILED:
            self.keys.unlock()
            return Status.ERR_FAILED
        if self.keys.atomic:
            # Logged and committed with its group.
            self.keys.unlock()
            return Status.OK
        if self.sync_always:
            self.keys.unlock()
            # Who calls this has let the GIL go, and takes it when this is done.
            gate_leave(&_gate)
            status = self._commit_to(wanted)
            gate_enter(&_gate)
            return status
        # No system call, where the log is mapped.
        status = self.keys.log.wal.flush()
        self.keys.unlock()
        if status < 0:
            self.keys.errors.remember(status)
            return uncertain(status)
        return self._tend()

    cdef int _commit_to(self, uint64_t wanted) noexcept nogil:
        """Have all up to `wanted` on the device, by whoever leads."""
        cdef int status = self.keys.log.wal.join(wanted)
        if status == 1:
            self.keys.lock()
            status = self.keys.log.wal.flush()
            self.keys.unlock()
            if status == Status.OK:
                status = self.keys.log.wal.sync()
            self.keys.log.wal.part()
            if status < 0 and ew_position(&self.keys.log.wal.durable) >= wanted:
                # Whoever closed the store meanwhile has done it.
                status = Status.OK
        if status < 0:
            self.keys.errors.remember(status)
            return uncertain(status)
        return self._tend()

    cdef int _tend(self) noexcept nogil:
        """After a write: what must not wait for the background thread."""
        # Inside of an atomic group the memory table must stay what it is; the commit of the group comes by here.
        if not self.keys.atomic and (self.keys.log.bound.reached() or self.keys.lsm.wants_freeze()):
            return self.maintenance.make_room_late()
        return Status.OK

    cdef int settle(self, int status, int committed) except? -1:
        if status < 0 or committed < 0:
            self.keys.errors.check(status if status < 0 else committed)
        if self.maintenance.thread is None and not self.keys.errors.closed and not self.keys.atomic:
            self.maintenance.maintain()
        if self.keys.log.guard.watches_local(self.keys.log.wal.end) and self.keys.log.guard.local_until:
            self.maintenance.pace_writer()
        return status

    cdef int checked_commit(self, int status) except? -1:
        """Commit what a Python-level operation appended, then turn its status into a result or an exception."""
        cdef int committed
        with nogil:
            committed = self.commit()
        return self.settle(status, committed)

    cdef int checked_release(self, int status) except? -1:
        """`checked_commit` for a caller that holds the lock, which is let go here."""
        cdef int committed
        if self.sync_always:
            with nogil:
                committed = self.commit_held()
        else:
            # Without a wait for the device it takes less time than to let the GIL go and get it back.
            committed = self.commit_held()
        return self.settle(status, committed)

    cdef int sync(self) except -1:
        cdef int status
        with nogil:
            status = self.keys.write_log(True)
        return self.settle(0, status)


cdef int uncertain(int status) noexcept nogil:
    """No space for what memory shows already, and the log may get later: that isn't "nothing was changed"."""
    return Status.ERR_IO if status == Status.ERR_READ_ONLY else status
