"""When the frontend's next tick comes: at once after an event outside a tick, or by an alarm for the next deadline."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.common.util.alarm cimport Alarm
from everwrite.server.requests.connections.connection cimport Source
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.rounds cimport Rounds
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.followers cimport Followers


@cython.final
cdef class TickSchedule:
    cdef Rounds rounds
    cdef Followers followers
    cdef Executor executor
    cdef Connections connections
    cdef BatchExchange exchange
    cdef Alarm alarm
    cdef Source alarm_source
    cdef readonly int64_t alarm_ns      # monotonic; 0: not set
    cdef int64_t expire_ns              # monotonic time at which `expire` is due; 0: no command waits

    cdef object set_alarm(self)
    # Defer timeouts if `due_ns` (0: none) is long past. The watchdog's thread misses a suspended process.
    cdef int notice_stall(self, int64_t due_ns) except -1
    cdef object expire(self)
    # After an event outside a tick: send what it has led to, and have a tick for connections that can go on.
    cdef object settle(self)
    cdef size_t waiting(self) except? 0
