"""A read-only store that follows the directory of a writer in another process. It takes no lock, and changes no file.

Thread safety: that of `Store`.
"""

import errno

from everwrite.bindings.mapping cimport StoreMapping
from everwrite.keys.error_state cimport ErrorState
from everwrite.util.status cimport Status, check

from everwrite.bindings.frozen import NoCommits
from everwrite.errors import ClosedError, ReadOnlyError, StorageError
from everwrite.fs.read_only_files import ReadOnlyFiles
from everwrite.replica.background import close_in_forks
from everwrite.replica.follower import Follower
from everwrite.replica.options import number_of, path_of


cdef class _SecondaryErrors(ErrorState):
    """The error state of a secondary store. `failure` is the exception of its last refresh."""

    cdef int _check_snapshot(self, int status) except? -1:
        if self.closed:
            raise ClosedError(f"{self.path}: the store is closed")
        if self.failed:
            raise StorageError(f"{self.path}: the last refresh failed ({self.failure})") from self.failure
        if status == Status.ERR_READ_ONLY:
            raise ReadOnlyError(errno.EROFS, "the store was opened with read_only=True", self.path)
        return check(status)


cdef class SecondaryStore(StoreMapping):
    """Shows what the store in `path` held at the last `refresh`. Raises as `Follower` and `refresh`."""

    cdef object follower

    def __cinit__(self, *args, **kwargs):
        self.errors = self.keyspace.errors = self.log.errors = _SecondaryErrors()
        self.errors.snapshot, self.errors.refused = True, Status.ERR_READ_ONLY
        self.committer = self.purger.committer = NoCommits(self.keyspace, self.maintenance)

    def __init__(self, path, *, block_cache_bytes, mapped_reads):
        tables = {
            "block_cache_bytes": number_of("block_cache_bytes", block_cache_bytes, 0), "mapped_reads": mapped_reads
        }
        self.errors.path, self.files = path_of(path), ReadOnlyFiles()
        self.follower = Follower(self.keyspace, self.files, self.path, tables)
        self.identity_file.identity = self.follower.identity
        self.store_id = self.identity.store_id
        self.errors.closed = False
        try:
            self.refresh()
        except BaseException:
            self.close()
            raise
        close_in_forks(self)

    def refresh(self):
        """Catch up with the writer. After a failure, reads raise StorageError until a refresh succeeds."""
        self.lock()
        try:
            if self.errors.closed:
                self._check(Status.ERR_CLOSED)
            try:
                self.follower.catch_up()
            except BaseException as error:
                self.errors.failed, self.errors.failure = Status.ERR_FAILED, error
                raise
            self.errors.failed, self.errors.failure = Status.OK, None
        finally:
            self.unlock()

    def check_writer(self):
        """Raise ReadOnlyError."""
        self._check(Status.ERR_READ_ONLY)

    def close(self):
        """Release the memory and the files. Idempotent."""
        self.lock()
        was_open = not self.errors.closed
        self.errors.closed, self.errors.failed = True, Status.ERR_CLOSED
        self.unlock()
        if was_open:
            for snapshot in self._open_snapshots():
                snapshot.let_go()
            self.follower.close()
