"""Detects stalls of the event loop, and tells other nodes that this one is busy rather than dead.

A stalled loop may hold the GIL, so the thread cannot encrypt. Each peer therefore has a TLS connection of its own
(monitors.py). The loop encrypts the signals in advance, and the thread only sends the next record.

Thread safety: all methods belong to the loop's thread.
Invariant: a stall is signalled for at most `limit_seconds`, and a stopped process signals nothing. Other regions get
signals only while the process computes, so a hanging disk does not delay their failover.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memmove
from libc.time cimport CLOCKS_PER_SEC, clock, clock_t

from everwrite.server.common.util.poller cimport POLLIN, pollfd, ppoll, timespec
from everwrite.util.coding cimport buffer_free, buffer_init, put_bytes
from everwrite.util.threads cimport (
    ew_cond_init, ew_cond_wait_ms, ew_monotonic_ns, ew_position, ew_raise, pthread_cond_destroy, pthread_cond_signal,
    pthread_mutex_destroy, pthread_mutex_init, pthread_mutex_lock, pthread_mutex_unlock,
)

import threading

__all__ = ["SIGNAL", "Watchdog"]

SIGNAL = b"\0"


cdef extern from "<sys/socket.h>" nogil:
    ssize_t send_signal "send"(int descriptor, const void* data, size_t size, int flags)
    int SIGNAL_FLAGS "(MSG_NOSIGNAL | MSG_DONTWAIT)"

cdef enum:
    LOOK_MS = 100
    # The loop is stalled when this many looks in a row find the same work undone. With the heartbeat interval, that
    # stays below the silence at which peers suspect a node.
    STALLED_LOOKS = 3
    COMPUTING_MS = 5    # of CPU time between two looks


cdef inline Outlet* _outlets(Watchdog watchdog) noexcept nogil:
    return <Outlet*>watchdog.outlets.data


cdef inline size_t _outlet_count(Watchdog watchdog) noexcept nogil:
    return watchdog.outlets.size // sizeof(Outlet)


cdef void _send_records(Outlet* outlet, size_t most) noexcept nogil:
    """Send up to `most` bytes. The loop notices a failed connection when it reads."""
    cdef size_t size = min(most, outlet.records.size - outlet.sent)
    cdef ssize_t count
    if size:
        count = send_signal(outlet.descriptor, outlet.records.data + outlet.sent, size, SIGNAL_FLAGS)
        outlet.sent += max(count, 0)


cdef inline size_t _reserve_count(Watchdog watchdog) noexcept nogil:
    """How many signals the longest stall takes."""
    return watchdog.limit_ns // (LOOK_MS * 1_000_000)


cdef void _send_backlog(Watchdog watchdog, Outlet* outlet) noexcept nogil:
    """Send what `Watchdog.send` has left in front of the reserve."""
    cdef size_t unsent = outlet.records.size - outlet.sent, reserve = _reserve_count(watchdog) * outlet.signal_bytes
    _send_records(outlet, unsent - min(unsent, reserve))


cdef int _encrypt_signals(Watchdog watchdog, Outlet* outlet, tls, size_t count) except -1:
    records = [tls.encrypt(SIGNAL) for _ in range(count)]
    return watchdog._append(outlet, b"".join(records), len(records.pop())) if records else 0


@cython.final
cdef class Watchdog:
    """Signals stalls of up to `limit_seconds` (0: none), and defers timeouts until `grace_seconds` after each."""

    def __cinit__(self, double limit_seconds=0.0, double grace_seconds=0.0):
        self.limit_ns, self.grace_ns = <int64_t>(limit_seconds * 1e9), <int64_t>(grace_seconds * 1e9)
        self.sockets = []
        buffer_init(&self.outlets)
        pthread_mutex_init(&self.mutex, NULL)
        ew_cond_init(&self.changed)

    def __dealloc__(self):
        cdef size_t i
        for i in range(_outlet_count(self)):
            buffer_free(&_outlets(self)[i].records)
        buffer_free(&self.outlets)
        pthread_mutex_destroy(&self.mutex)
        pthread_cond_destroy(&self.changed)

    def start(self, int poller):
        """Start the thread, unless it runs. `poller` is readable while the loop has work, and open until `close`."""
        if self.thread is None and self.limit_ns and not self.stopping:
            self.poller = poller
            self.thread = threading.Thread(target=self._run, name="everwrite-watchdog", daemon=True)
            self.thread.start()

    def close(self):
        """End the thread. Idempotent."""
        pthread_mutex_lock(&self.mutex)
        self.stopping = True
        pthread_mutex_unlock(&self.mutex)
        pthread_cond_signal(&self.changed)
        if self.thread is not None:
            self.thread.join()

    def add(self, tls, *, bint far=False):
        """Send busy signals on a `TlsSocket` until `remove`. Only `send` may write anything else to it.

        `far`: it leads to another region.
        """
        cdef Outlet outlet
        outlet.descriptor, outlet.far, outlet.signal_bytes, outlet.sent = tls.descriptor, far, 0, 0
        buffer_init(&outlet.records)
        pthread_mutex_lock(&self.mutex)
        failed = put_bytes(&self.outlets, &outlet, sizeof(outlet))
        pthread_mutex_unlock(&self.mutex)
        if failed:
            raise MemoryError("out of memory")
        self.sockets.append(tls)
        self.refill()

    def remove(self, tls):
        """Stop signalling on a socket, before it is closed. Raises ValueError for an unknown one."""
        cdef size_t at = self.sockets.index(tls)
        del self.sockets[at]
        pthread_mutex_lock(&self.mutex)
        buffer_free(&_outlets(self)[at].records)
        self.outlets.size -= sizeof(Outlet)
        memmove(_outlets(self) + at, _outlets(self) + at + 1, self.outlets.size - at * sizeof(Outlet))
        pthread_mutex_unlock(&self.mutex)

    def send(self, tls, bytes data not None):
        """Send `data` on an added socket. Returns False if the socket has not taken all of it yet.

        TLS records cannot be reordered, so the signals that are encrypted already go first. The thread sends the rest.
        """
        cdef Outlet* outlet = _outlets(self) + <size_t>self.sockets.index(tls)
        cdef bint taken
        self._append(outlet, tls.encrypt(data), outlet.signal_bytes)
        pthread_mutex_lock(&self.mutex)
        _send_records(outlet, outlet.records.size)
        taken = outlet.sent == outlet.records.size
        pthread_mutex_unlock(&self.mutex)
        _encrypt_signals(self, outlet, tls, _reserve_count(self))
        return taken

    def note_stall(self, int64_t now_ns=0):
        """A peer of the region is busy, or this process was stalled, at a monotonic time; by default now."""
        if self.limit_ns:
            ew_raise(&self.grace_until, (now_ns or <int64_t>ew_monotonic_ns()) + self.grace_ns)

    def defers(self, double overdue_seconds):
        """Whether a stall defers a timeout that is so long overdue."""
        return <int64_t>ew_monotonic_ns() < self.grace_until_ns() and overdue_seconds * 1e9 < self.limit_ns

    def defers_request(self, double timeout_seconds, double waited_seconds):
        """Whether a request goes on waiting after its timeout. One below the grace period is its client's choice."""
        return timeout_seconds * 1e9 + 1000 >= self.grace_ns and self.defers(waited_seconds - timeout_seconds)

    cdef int refill(self) except -1:
        """Replace the signals that were sent, so that each socket has enough for the longest stall."""
        cdef size_t unsent, wanted = _reserve_count(self)
        cdef Outlet* outlet = _outlets(self)
        for tls in self.sockets:
            pthread_mutex_lock(&self.mutex)
            unsent = (outlet.records.size - outlet.sent) // max(outlet.signal_bytes, 1)
            self.spent = False
            pthread_mutex_unlock(&self.mutex)
            try:
                _encrypt_signals(self, outlet, tls, wanted - min(unsent, wanted))
            except OSError:
                pass    # the connection has failed, and is about to be removed
            outlet += 1
        return 0

    cdef int _append(self, Outlet* outlet, bytes records, size_t signal_bytes) except -1:
        cdef int failed
        pthread_mutex_lock(&self.mutex)
        if outlet.sent:
            outlet.records.size -= outlet.sent
            memmove(outlet.records.data, outlet.records.data + outlet.sent, outlet.records.size)
        outlet.sent, outlet.signal_bytes = 0, signal_bytes
        failed = put_bytes(&outlet.records, <const char*>records, len(records))
        pthread_mutex_unlock(&self.mutex)
        if failed:
            raise MemoryError("out of memory")
        return 0

    def _run(self):
        with nogil:
            self._watch()

    cdef void _watch(self) noexcept nogil:
        cdef uint64_t steps, seen = 0
        cdef int64_t looks = 0, now, began = 0
        cdef size_t i
        cdef clock_t cpu_before = 0, cpu = 0
        cdef pollfd watched
        cdef timespec at_once = timespec(0, 0)
        pthread_mutex_lock(&self.mutex)
        while not self.stopping:
            steps, watched, now = ew_position(&self.steps), pollfd(self.poller, POLLIN, 0), ew_monotonic_ns()
            if steps != seen or looks == 0:
                seen, looks, began = steps, 0, now
            if steps & 1 or ppoll(&watched, 1, &at_once, NULL) > 0:
                looks += 1
                cpu_before, cpu = cpu, clock()
            for i in range(_outlet_count(self)):
                _send_backlog(self, _outlets(self) + i)
            if looks >= STALLED_LOOKS and now - began < self.limit_ns:
                ew_raise(&self.grace_until, now + self.grace_ns)
                for i in range(_outlet_count(self)):
                    if not _outlets(self)[i].far or cpu - cpu_before >= COMPUTING_MS * CLOCKS_PER_SEC // 1000:
                        _send_records(_outlets(self) + i, _outlets(self)[i].signal_bytes)
                self.spent = _outlet_count(self) > 0
            ew_cond_wait_ms(&self.changed, &self.mutex, LOOK_MS)
        pthread_mutex_unlock(&self.mutex)
