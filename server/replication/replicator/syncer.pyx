"""Commits of a store's log on a thread; see syncer.pxd."""

from libc.errno cimport errno
from libc.stdint cimport uint64_t
from posix.unistd cimport close

cimport cython

import os
import threading

from everwrite.replica.store cimport Store
from everwrite.util.status cimport Status, last_fault
from everwrite.util.threads cimport (
    ew_cond_init,
    pthread_cond_destroy,
    pthread_cond_signal,
    pthread_cond_wait,
    pthread_mutex_destroy,
    pthread_mutex_init,
    pthread_mutex_lock,
    pthread_mutex_unlock,
)


cdef class _Worker:
    def __cinit__(self, Store store):
        self.store = store
        pthread_mutex_init(&self.mutex, NULL)
        ew_cond_init(&self.changed)
        self.descriptor = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)
        cdef int error = errno
        if self.descriptor < 0:
            raise OSError(error, f"cannot create an eventfd for the log's commits: {os.strerror(error)}")

    def __dealloc__(self):
        if self.descriptor >= 0:
            close(self.descriptor)
        pthread_mutex_destroy(&self.mutex)
        pthread_cond_destroy(&self.changed)

    def run(self):
        with nogil:
            while self._next():
                self._commit()

    cdef void stop(self) noexcept nogil:
        pthread_mutex_lock(&self.mutex)
        self.stopping = True
        pthread_mutex_unlock(&self.mutex)
        pthread_cond_signal(&self.changed)

    cdef bint _next(self) noexcept nogil:
        """Wait for a request. False: the thread is to end."""
        cdef bint stopping
        pthread_mutex_lock(&self.mutex)
        while not self.requested and not self.stopping:
            pthread_cond_wait(&self.changed, &self.mutex)
        stopping = self.stopping
        pthread_mutex_unlock(&self.mutex)
        return not stopping

    cdef void _commit(self) noexcept nogil:
        cdef uint64_t timestamp
        cdef int status
        self.store.lock()
        timestamp = self.store.keyspace.last_timestamp()
        # Cleared under the store's lock: this commit also covers what was requested while the thread waited for it.
        pthread_mutex_lock(&self.mutex)
        self.requested = False
        self.begun += 1
        pthread_mutex_unlock(&self.mutex)
        self.store.unlock()
        status = self.store.committer.commit()
        pthread_mutex_lock(&self.mutex)
        self.ended += 1
        if status >= 0:
            self.timestamp = timestamp
        elif self.status == Status.OK:
            self.status = status
            self.fault = last_fault()[0]
        pthread_mutex_unlock(&self.mutex)
        eventfd_write(self.descriptor, 1)


# A collector that cleared `worker` first would leave __dealloc__ unable to stop the thread.
@cython.no_gc_clear
cdef class Syncer:
    """A thread that commits the log of `store` on request, without the GIL.

    `descriptor` becomes readable after each commit. Raises OSError if the process has no descriptor left.
    """

    def __cinit__(self, Store store not None):
        self.worker = _Worker(store)
        self.descriptor = self.worker.descriptor
        self.thread = threading.Thread(target=self.worker.run, name="everwrite-sync", daemon=True)
        self.thread.start()

    def __dealloc__(self):
        if self.worker is not None:
            self.worker.stop()

    cdef void request(self) noexcept nogil:
        pthread_mutex_lock(&self.worker.mutex)
        self.worker.requested = True
        pthread_mutex_unlock(&self.worker.mutex)
        pthread_cond_signal(&self.worker.changed)

    cdef int take(self, uint64_t* timestamp) noexcept nogil:
        cdef eventfd_t commits
        cdef int status
        if self.descriptor >= 0:
            eventfd_read(self.descriptor, &commits)
        pthread_mutex_lock(&self.worker.mutex)
        timestamp[0] = self.taken_timestamp = self.worker.timestamp
        self.taken_commits = self.worker.ended
        status = self.worker.status
        if status < 0:
            last_fault()[0] = self.worker.fault
            self.worker.status = Status.OK
        pthread_mutex_unlock(&self.worker.mutex)
        return status

    def submit(self):
        """Have everything that was appended so far committed. Returns at once."""
        self.request()

    def collect(self):
        """Drain `descriptor`, and return the store's own newest timestamp that a finished commit covers (0: none).

        Raises StorageError if a commit has failed since the last call, and ClosedError if the store was closed.
        """
        cdef uint64_t timestamp
        cdef int status = self.take(&timestamp)
        self.worker.store.committer.settle(Status.OK, status)
        return timestamp

    def owes(self, uint64_t timestamp):
        """Whether the consumer has yet to see the writes up to `timestamp` committed, and a commit is on its way."""
        pthread_mutex_lock(&self.worker.mutex)
        cdef bint expected = self.worker.requested or self.worker.begun > self.taken_commits
        pthread_mutex_unlock(&self.worker.mutex)
        return expected and self.taken_timestamp < timestamp

    def stop_thread(self):
        """For a simulator: end the thread. From now on it calls `commit` when one is `requested`."""
        self.worker.stop()
        self.thread.join()

    @property
    def requested(self):
        """Whether a request waits for its commit to begin."""
        return self.worker.requested

    def commit(self):
        """Commit on the caller's thread; see `stop_thread`."""
        with nogil:
            self.worker._commit()

    def close(self):
        """Wait for the commit in progress, end the thread and close `descriptor`. Idempotent."""
        self.stop_thread()
        if self.descriptor >= 0:
            close(self.descriptor)
            self.descriptor = self.worker.descriptor = -1
