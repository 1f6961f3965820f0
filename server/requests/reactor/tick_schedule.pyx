"""The alarm and the timeouts of the frontend; see tick_schedule.pxd."""

cimport cython
from libc.errno cimport errno
from libc.stdint cimport int64_t

from everwrite.server.common.util.alarm cimport Alarm
from everwrite.server.common.util.poller cimport Interest, poller_add
from everwrite.server.requests.connections.connection cimport SourceKind, monotonic_ns
from everwrite.server.requests.reactor.rounds cimport Rounds
from everwrite.server.requests.routing.followers cimport Followers

import os

cdef enum:
    # How often deadlines are checked while commands wait.
    EXPIRE_INTERVAL_NS = 20_000_000
    # A check that is so late, or a tick that is so long, shows that the process has stalled.
    STALL_NS = 300_000_000


cdef inline int64_t _earlier(int64_t a, int64_t b) noexcept:
    """The earlier of two times, where 0 is never."""
    return b if a == 0 or 0 < b < a else a


@cython.final
cdef class TickSchedule:
    """Wakes the frontend when it has work, and times out the commands that wait."""

    def __cinit__(self, Rounds rounds not None, Followers followers not None):
        self.rounds, self.followers = rounds, followers
        self.executor, self.connections = rounds.executor, rounds.connections
        self.exchange = self.executor.forwarder.exchange
        self.alarm = Alarm()
        self.alarm_source.kind = SourceKind.SOURCE_WAKE
        self.alarm_source.descriptor = self.alarm.descriptor
        if poller_add(self.connections.poller, self.alarm.descriptor, &self.alarm_source, Interest.WATCH_READ) < 0:
            raise OSError(errno, f"cannot watch a timer: {os.strerror(errno)}")

    cdef object set_alarm(self):
        cdef int64_t now = monotonic_ns(), at
        if self.expire_ns == 0 and (self.waiting() or self.exchange.shared.parts):
            self.expire_ns = now + EXPIRE_INTERVAL_NS
        at = _earlier(self.expire_ns, _earlier(self.executor.blocking.next_ns, self.exchange.due_ns))
        at = _earlier(at, _earlier(self.connections.recheck_ns, self.executor.disk_waits.due_ns))
        at = _earlier(at, self.executor.evictions.evictor.retry_ns)
        # An alarm that comes too early costs less than setting it each time.
        if at and (at < self.alarm_ns or self.alarm_ns <= now):
            self.alarm_ns = at
            self.alarm.set(at)

    cdef int notice_stall(self, int64_t due_ns) except -1:
        cdef int64_t now = monotonic_ns() if due_ns else 0
        if now - due_ns > STALL_NS:
            self.executor.levels.watchdog.note_stall(now)
        return 0

    cdef object expire(self):
        cdef int64_t now = monotonic_ns()
        self.notice_stall(self.expire_ns)
        self.expire_ns = 0
        self.executor.forwarder.queue.expire(now)
        self.executor.reads.expire(now)
        if self.followers.note_slow(now):
            self.rounds.wrote = True    # for `replicate`, which sends to them
            self.connections.wake_up()
        self.executor.replies.expire(now)
        self.executor.replies.release()
        self.exchange.shared.split_waiting(now)
        self.settle()

    cdef object settle(self):
        if self.executor.forwarder.caching.written.size:
            # Before a client that was told so can ask for what it has written.
            self.executor.forwarder.caching.tell()
        if not self.connections.ticking:
            self.connections.reap()
            # Before forwarded replies leave, so that their clients' next messages cannot overtake these.
            self.executor.events.release()
            self.notice_stall(self.expire_ns)
            self.exchange.send()
            self.executor.blocking.send()
            if self.connections.ready.size or self.connections.draining:
                self.connections.wake_up()
            self.connections.reap()
            self.set_alarm()

    cdef size_t waiting(self) except? 0:
        cdef size_t clients = self.connections.asking.size + self.connections.held.size
        return clients + self.connections.slots_waiting + len(self.executor.events.pending)
