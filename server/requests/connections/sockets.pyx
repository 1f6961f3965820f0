"""The system calls on clients' sockets; see sockets.pxd."""

from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport int64_t, uint16_t
from libc.stdio cimport snprintf
from libc.string cimport memset, strlen
from posix.time cimport timespec
from posix.uio cimport iovec
from posix.unistd cimport close

from everwrite.server.common.util.poller cimport Interest, poller_add, poller_change
from everwrite.server.requests.connections.connection cimport (
    ADDRESS_BYTES, OUTPUT_SOFT_BYTES_MAX, Connection, ConnectionState, has_socket, output_drop, output_waiting,
)


cdef extern from "<sys/socket.h>" nogil:
    ctypedef unsigned int socklen_t

    cdef struct sockaddr:
        unsigned short sa_family

    cdef struct sockaddr_storage:
        unsigned short ss_family

    int accept4(int listener, sockaddr* address, socklen_t* size, int flags)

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
    int TCP_NODELAY, TCP_KEEPIDLE, TCP_NOTSENT_LOWAT

cdef extern from "<arpa/inet.h>" nogil:
    const char* inet_ntop(int family, const void* address, char* text, socklen_t size)

# Seconds of silence after which the kernel asks whether the peer still lives.
cdef int KEEPALIVE_SECONDS = 300
# Of replies that wait in the kernel. It would take megabytes for each stalled client, which count against a cgroup's
# memory limit, but not against the buffer budget.
cdef int UNSENT_BYTES_MAX = 256 << 10
# More at a time would only fill the socket's buffer.
cdef size_t SEND_BYTES_MAX = 1 << 20


cdef int connection_send(Connection* c) noexcept nogil:
    cdef size_t waiting = output_waiting(c)
    cdef ssize_t count = 0
    if waiting:
        count = send(
            c.socket.source.descriptor,
            c.output.data + c.socket.sent,
            waiting if waiting < SEND_BYTES_MAX else SEND_BYTES_MAX,
            MSG_NOSIGNAL | MSG_DONTWAIT,
        )
        if count < 0:
            return 0 if errno == EAGAIN or errno == EINTR else -1
    return socket_advance(c, count)


cdef bint socket_advance(Connection* c, size_t count) noexcept nogil:
    c.socket.sent += count
    if c.socket.sent >= c.output.size or c.socket.sent > max(<size_t>OUTPUT_SOFT_BYTES_MAX, c.output.size // 2):
        output_drop(c, c.socket.sent)
        c.socket.sent = 0
    return c.output.size == 0


cdef void connection_stamp(Connection* c) noexcept nogil:
    cdef int on = 1
    if not c.socket.stamped and has_socket(c):
        c.socket.stamped = setsockopt(c.socket.source.descriptor, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof(on)) == 0


cdef int64_t connection_receive(Connection* c, void* data, size_t size) noexcept nogil:
    cdef ssize_t count
    cdef msghdr message
    cdef iovec place
    cdef char control[128]
    cdef cmsghdr* note
    cdef const timespec* came
    if not c.socket.stamped:
        count = recv(c.socket.source.descriptor, data, size, MSG_DONTWAIT)
    else:
        memset(&message, 0, sizeof(message))
        place.iov_base = data
        place.iov_len = size
        message.msg_iov = &place
        message.msg_iovlen = 1
        message.msg_control = control
        message.msg_controllen = sizeof(control)
        count = recvmsg(c.socket.source.descriptor, &message, MSG_DONTWAIT)
        note = CMSG_FIRSTHDR(&message) if count > 0 else NULL
        if note != NULL and note.cmsg_level == SOL_SOCKET and note.cmsg_type == SCM_TIMESTAMPNS:
            came = <const timespec*>CMSG_DATA(note)
            c.socket.arrived_ns = <int64_t>came.tv_sec * 1000000000 + came.tv_nsec
        elif count > 0:
            c.socket.arrived_ns = 0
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


cdef int listener_accept(int listener) noexcept nogil:
    return accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC)


cdef void _tune(int descriptor) noexcept nogil:
    """No delay for small replies, and keep-alive; a socket that takes neither (a Unix one) works all the same."""
    cdef int on = 1
    setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on))
    setsockopt(descriptor, IPPROTO_TCP, TCP_NOTSENT_LOWAT, &UNSENT_BYTES_MAX, sizeof(UNSENT_BYTES_MAX))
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


cdef int socket_start(Connection* c, int poller, bint clustered, bint sentinel) noexcept nogil:
    cdef sockaddr_storage address
    cdef socklen_t size = sizeof(address)
    cdef int descriptor = c.socket.source.descriptor
    if poller_add(poller, descriptor, c, Interest.WATCH_READ) < 0:
        return -1
    c.socket.interest, c.socket.clustered, c.socket.sentinel = Interest.WATCH_READ, clustered, sentinel
    _tune(descriptor)
    address.ss_family = 0
    getpeername(descriptor, <sockaddr*>&address, &size)
    _address_text(&address, c.socket.peer)
    size = sizeof(address)
    address.ss_family = 0
    getsockname(descriptor, <sockaddr*>&address, &size)
    _address_text(&address, c.socket.local)
    return 0


cdef int socket_watch(Connection* c, int poller, int interest) noexcept nogil:
    if poller_change(poller, c.socket.source.descriptor, c, interest) < 0:
        return -1
    c.socket.interest = interest
    return 0


cdef void socket_linger(Connection* c) noexcept nogil:
    c.socket.state = ConnectionState.CONNECTION_LINGERING
    shutdown(c.socket.source.descriptor, SHUT_WR)


cdef void socket_close(Connection* c) noexcept nogil:
    c.socket.state = ConnectionState.CONNECTION_DEAD
    if has_socket(c):
        close(c.socket.source.descriptor)


cdef void socket_refuse(int descriptor, const char* reply) noexcept nogil:
    send(descriptor, reply, strlen(reply), MSG_NOSIGNAL | MSG_DONTWAIT)
    close(descriptor)
