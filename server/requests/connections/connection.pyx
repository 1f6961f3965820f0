"""The life cycle and the input of a connection, and the clocks of the request path."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memmove
from posix.time cimport CLOCK_MONOTONIC, CLOCK_REALTIME, clock_gettime, timespec

from everwrite.crdt.clock cimport vector_free, vector_init
from everwrite.server.commands.resp.resp cimport parser_free, parser_init, parser_restart
from everwrite.server.requests.connections.pending cimport pending_readmit
from everwrite.server.requests.connections.slots cimport slots_leave
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, put_bytes


cdef Connection* connection_new(int descriptor, uint64_t id) noexcept nogil:
    cdef Connection* c = <Connection*>calloc(1, sizeof(Connection))
    if c == NULL:
        return NULL
    c.socket.source.kind = SourceKind.SOURCE_CLIENT
    c.socket.source.descriptor = descriptor
    c.socket.created_ms = unix_ms()
    c.id = id
    c.session.anonymous_ns = monotonic_ns() if descriptor >= 0 else 0
    c.session.protocol = 2
    c.counts.last_command = -1
    parser_init(&c.parser)
    buffer_init(&c.input)
    buffer_init(&c.output)
    buffer_init(&c.pushes)
    buffer_init(&c.held.spans)
    buffer_init(&c.held.repeatable)
    buffer_init(&c.session.user)
    vector_init(&c.session.seen)
    return c


cdef void connection_free(Connection* c) noexcept nogil:
    parser_free(&c.parser)
    buffer_free(&c.input)
    buffer_free(&c.output)
    buffer_free(&c.pushes)
    buffer_free(&c.held.spans)
    buffer_free(&c.held.repeatable)
    buffer_free(&c.session.user)
    buffer_free(&c.transaction.commands)
    buffer_free(&c.transaction.keys)
    buffer_free(&c.transaction.versions)
    buffer_free(&c.transaction.results)
    buffer_free(&c.request)
    buffer_free(&c.captured)
    buffer_free(&c.blocking.attempt)
    vector_free(&c.session.seen)
    slots_leave(c)
    free(c)


cdef void input_drop(Connection* c, size_t used) noexcept nogil:
    cdef size_t left = c.input.size - c.executed - used
    c.executed += used
    # Moving the rest after every turn would make a long pipeline quadratic.
    if c.executed and (left <= RECEIVE_BYTES or c.executed > left // 2):
        memmove(c.input.data, c.input.data + c.executed, left)
        c.input.size, c.executed = left, 0
    if c.input.size == 0 and c.input.capacity > KEPT_BUFFER_BYTES:
        buffer_free(&c.input)


cdef void input_clear(Connection* c) noexcept nogil:
    buffer_free(&c.input)
    c.executed = 0


cdef int input_prepend(Connection* c, Slice commands) noexcept nogil:
    cdef Buffer joined
    cdef Slice waiting = input_waiting(c)
    if 0 < commands.size <= c.executed:
        c.executed -= commands.size
        memmove(c.input.data + c.executed, commands.data, commands.size)
    else:
        buffer_init(&joined)
        if put_bytes(&joined, commands.data, commands.size) or put_bytes(&joined, waiting.data, waiting.size):
            buffer_free(&joined)
            return -1
        buffer_free(&c.input)
        c.input, c.executed = joined, 0
    pending_readmit(c, True)
    parser_restart(&c.parser)
    return 0


cdef int list_reserve(ConnectionList* list_, size_t capacity) noexcept nogil:
    cdef Connection** grown
    if capacity <= list_.capacity:
        return 0
    if capacity < 2 * list_.capacity:
        capacity = 2 * list_.capacity
    grown = <Connection**>realloc(list_.items, capacity * sizeof(Connection*))
    if grown == NULL:
        return -1
    list_.items = grown
    list_.capacity = capacity
    return 0


cdef void list_free(ConnectionList* list_) noexcept nogil:
    free(list_.items)
    list_.items = NULL
    list_.size = 0
    list_.capacity = 0


cdef int64_t manual_ns = 0


def set_monotonic_ns(int64_t nanoseconds):
    """For a simulator: stop the monotonic clock of all frontends at this time. 0: use the system's clock again."""
    global manual_ns
    manual_ns = nanoseconds


def get_monotonic_ns():
    """The time of the frontends' monotonic clock."""
    return monotonic_ns()


cdef int64_t monotonic_ns() noexcept nogil:
    cdef timespec now
    if manual_ns:
        return manual_ns
    clock_gettime(CLOCK_MONOTONIC, &now)
    return <int64_t>now.tv_sec * 1000000000 + now.tv_nsec


cdef int64_t unix_ns() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    return <int64_t>now.tv_sec * 1000000000 + now.tv_nsec


cdef int64_t unix_ms() noexcept nogil:
    return unix_ns() // 1000000
