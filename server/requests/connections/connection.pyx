"""One client's socket with its buffers. Knows bytes, not commands."""

from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport int64_t, uint16_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memmove, memset, strlen
from posix.time cimport CLOCK_MONOTONIC, CLOCK_REALTIME, clock_gettime, timespec
from posix.unistd cimport close

from everwrite.crdt.clock cimport vector_free, vector_init
from everwrite.server.commands.resp.resp cimport parser_free, parser_init, parser_restart
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, put_bytes


cdef extern from "<sys/socket.h>" nogil:
    ctypedef unsigned int socklen_t

    cdef struct sockaddr:
        unsigned short sa_family

    cdef struct sockaddr_storage:
        unsigned short ss_family

    int accept4(int listener, sockaddr* address, socklen_t* size, int flags)
    cdef struct iovec:
        void* iov_base
        size_t iov_len

    cdef struct msghdr:
        iovec* msg_iov
        size_t msg_iovlen
        void* msg_control
        size_t msg_controllen

    cdef struct cmsghdr:
        int cmsg_level
        int cmsg_type

    cmsghdr* CMSG_FIRSTHDR(msghdr* message)
    unsigned char* CMSG_DATA(cmsghdr* note)
    ssize_t recvmsg(int descriptor, msghdr* message, int flags)
    ssize_t recv(int descriptor, void* data, size_t size, int flags)
    int setsockopt(int descriptor, int level, int option, const void* value, socklen_t size)
    int getpeername(int descriptor, sockaddr* address, socklen_t* size)
    int getsockname(int descriptor, sockaddr* address, socklen_t* size)
    int AF_INET, AF_INET6, SOCK_NONBLOCK, SOCK_CLOEXEC, SOL_SOCKET, SO_KEEPALIVE, SO_TIMESTAMPNS, SCM_TIMESTAMPNS
    int MSG_PEEK, SHUT_WR

cdef extern from "<netinet/in.h>" nogil:
    cdef struct sockaddr_in:
        uint16_t sin_port
        int sin_addr

    cdef struct sockaddr_in6:
        uint16_t sin6_port
        int sin6_addr

    uint16_t ntohs(uint16_t value)
    int IPPROTO_TCP

cdef extern from "<netinet/tcp.h>" nogil:
    int TCP_NODELAY, TCP_KEEPIDLE

cdef extern from "<arpa/inet.h>" nogil:
    const char* inet_ntop(int family, const void* address, char* text, socklen_t size)

# Seconds of silence after which the kernel asks whether the peer still lives.
cdef int KEEPALIVE_SECONDS = 300
# More at a time would only fill the socket's buffer.
cdef size_t SEND_BYTES_MAX = 1 << 20


cdef Connection* connection_new(int descriptor, uint64_t id) noexcept nogil:
    cdef Connection* c = <Connection*>calloc(1, sizeof(Connection))
    if c == NULL:
        return NULL
    c.source.kind = SourceKind.SOURCE_CLIENT
    c.source.descriptor = descriptor
    c.id = id
    c.protocol = 2
    c.last_command = -1
    parser_init(&c.parser)
    buffer_init(&c.input)
    buffer_init(&c.output)
    buffer_init(&c.pushes)
    buffer_init(&c.spans)
    buffer_init(&c.repeatable)
    buffer_init(&c.user)
    vector_init(&c.seen)
    return c


cdef void connection_free(Connection* c) noexcept nogil:
    parser_free(&c.parser)
    buffer_free(&c.input)
    buffer_free(&c.output)
    buffer_free(&c.pushes)
    buffer_free(&c.spans)
    buffer_free(&c.repeatable)
    buffer_free(&c.user)
    buffer_free(&c.transaction.commands)
    buffer_free(&c.transaction.keys)
    buffer_free(&c.transaction.versions)
    buffer_free(&c.transaction.results)
    buffer_free(&c.request)
    buffer_free(&c.captured)
    buffer_free(&c.attempt)
    vector_free(&c.seen)
    slots_leave(c)
    free(c)


cdef void slot_free(Slot* slot) noexcept nogil:
    buffer_free(&slot.reply)
    free(slot)


cdef void slots_leave(Connection* c) noexcept nogil:
    cdef Slot* slot
    while c.first_slot != NULL:
        slot = c.first_slot
        c.first_slot = slot.next
        slot.connection = NULL
        slot.next = NULL
        if slot.done:
            slot_free(slot)
    c.last_slot = NULL
    c.slot_bytes = 0


cdef size_t connection_bytes(const Connection* c) noexcept nogil:
    return (
        c.input.capacity + c.output.capacity + c.spans.capacity + c.repeatable.capacity + c.slot_bytes
        + c.pushes.capacity + c.parser.words.capacity + c.parser.capacity * sizeof(Slice)
        + c.transaction.commands.capacity + c.transaction.keys.capacity + c.transaction.versions.capacity
        + c.transaction.results.capacity + c.request.capacity + c.captured.capacity + c.attempt.capacity
    )


cdef int connection_send(Connection* c) noexcept nogil:
    cdef size_t waiting = output_waiting(c)
    cdef ssize_t count = 0
    if waiting:
        count = send(
            c.source.descriptor,
            c.output.data + c.sent,
            waiting if waiting < SEND_BYTES_MAX else SEND_BYTES_MAX,
            MSG_NOSIGNAL | MSG_DONTWAIT,
        )
        if count < 0:
            return 0 if errno == EAGAIN or errno == EINTR else -1
        c.sent += count
    if c.sent < c.output.size:
        if c.sent > OUTPUT_SOFT_BYTES_MAX and c.sent > c.output.size // 2:
            memmove(c.output.data, c.output.data + c.sent, c.output.size - c.sent)
            c.output.size -= c.sent
            c.sent = 0
        return 0
    c.sent = 0
    c.output.size = 0
    if c.output.capacity > KEPT_BUFFER_BYTES:
        buffer_free(&c.output)
    return 1


cdef void connection_stamp(Connection* c) noexcept nogil:
    cdef int on = 1
    if not c.stamped and c.source.descriptor >= 0:
        c.stamped = setsockopt(c.source.descriptor, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof(on)) == 0


cdef int64_t connection_receive(Connection* c, void* data, size_t size) noexcept nogil:
    cdef ssize_t count
    cdef msghdr message
    cdef iovec place
    cdef char control[128]
    cdef cmsghdr* note
    cdef const timespec* came
    if not c.stamped:
        count = recv(c.source.descriptor, data, size, MSG_DONTWAIT)
    else:
        memset(&message, 0, sizeof(message))
        place.iov_base = data
        place.iov_len = size
        message.msg_iov = &place
        message.msg_iovlen = 1
        message.msg_control = control
        message.msg_controllen = sizeof(control)
        count = recvmsg(c.source.descriptor, &message, MSG_DONTWAIT)
        note = CMSG_FIRSTHDR(&message) if count > 0 else NULL
        if note != NULL and note.cmsg_level == SOL_SOCKET and note.cmsg_type == SCM_TIMESTAMPNS:
            came = <const timespec*>CMSG_DATA(note)
            c.arrived_ns = <int64_t>came.tv_sec * 1000000000 + came.tv_nsec
        elif count > 0:
            c.arrived_ns = 0
    if count > 0:
        return count
    if count < 0 and (errno == EAGAIN or errno == EINTR):
        return 0
    return -1


cdef bint socket_ended(int descriptor) noexcept nogil:
    cdef char byte
    cdef ssize_t count = recv(descriptor, &byte, 1, MSG_DONTWAIT | MSG_PEEK)
    return count == 0 or (count < 0 and errno != EAGAIN and errno != EINTR)


cdef bint socket_broken(int descriptor) noexcept nogil:
    cdef char byte
    return recv(descriptor, &byte, 1, MSG_DONTWAIT | MSG_PEEK) < 0 and errno != EAGAIN and errno != EINTR


cdef void input_drop(Connection* c, size_t used) noexcept nogil:
    cdef size_t left = c.input.size - c.executed - used
    c.executed += used
    # Moving the rest after every turn would make a long pipeline quadratic.
    if c.executed and (left <= RECEIVE_BYTES or c.executed > left // 2):
        memmove(c.input.data, c.input.data + c.executed, left)
        c.input.size, c.executed = left, 0
    if c.input.size == 0 and c.input.capacity > KEPT_BUFFER_BYTES:
        buffer_free(&c.input)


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
    c.readmitted = True
    parser_restart(&c.parser)
    return 0


cdef int listener_accept(int listener) noexcept nogil:
    return accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC)


cdef void socket_tune(int descriptor) noexcept nogil:
    """No delay for small replies, and keep-alive; a socket that takes neither (a Unix one) works all the same."""
    cdef int on = 1
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on))
    if setsockopt(descriptor, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof(on)) == 0:
        setsockopt(descriptor, IPPROTO_TCP, TCP_KEEPIDLE, &KEEPALIVE_SECONDS, sizeof(KEEPALIVE_SECONDS))


cdef void _address_text(const sockaddr_storage* address, char* text) noexcept nogil:
    cdef char host[ADDRESS_BYTES]
    host[0] = 0
    if address.ss_family == AF_INET:
        inet_ntop(AF_INET, &(<const sockaddr_in*>address).sin_addr, host, sizeof(host))
        snprintf(text, ADDRESS_BYTES, b"%s:%d", host, <int>ntohs((<const sockaddr_in*>address).sin_port))
    elif address.ss_family == AF_INET6:
        inet_ntop(AF_INET6, &(<const sockaddr_in6*>address).sin6_addr, host, sizeof(host))
        snprintf(text, ADDRESS_BYTES, b"[%s]:%d", host, <int>ntohs((<const sockaddr_in6*>address).sin6_port))
    else:
        snprintf(text, ADDRESS_BYTES, b"local")


cdef void socket_addresses(int descriptor, char* peer, char* local) noexcept nogil:
    cdef sockaddr_storage address
    cdef socklen_t size = sizeof(address)
    address.ss_family = 0
    getpeername(descriptor, <sockaddr*>&address, &size)
    _address_text(&address, peer)
    size = sizeof(address)
    address.ss_family = 0
    getsockname(descriptor, <sockaddr*>&address, &size)
    _address_text(&address, local)


cdef void socket_end_output(int descriptor) noexcept nogil:
    shutdown(descriptor, SHUT_WR)


cdef void socket_refuse(int descriptor, const char* reply) noexcept nogil:
    send(descriptor, reply, strlen(reply), MSG_NOSIGNAL | MSG_DONTWAIT)
    close(descriptor)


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
