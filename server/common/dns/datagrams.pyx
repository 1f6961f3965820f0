"""The packets of a UDP socket, many with one recvmmsg(2) or sendmmsg(2), and the answers to them.

A socket that is bound to a wildcard address replies from the address that each query was sent to (IP_PKTINFO, and
IPV6_PKTINFO of RFC 3542). The routing table may choose another one, and clients drop such replies.
"""

from cpython.exc cimport PyErr_SetFromErrno
from libc.errno cimport EAGAIN, ENOBUFS, errno
from libc.stdint cimport uint8_t, uint16_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy
from posix.uio cimport iovec

cimport cython

from everwrite.server.common.util.poller cimport poller_pause


cdef extern from *:
    """
    #include <netinet/in.h>
    #include <string.h>
    #include <sys/socket.h>
    #include <sys/uio.h>

    /* Room for one control message with an in_pktinfo or in6_pktinfo. */
    typedef union { size_t alignment; char bytes[64]; } ew_control;

    /* Have the kernel report each packet's destination address. Returns -1 and sets errno on failure. */
    static int ew_report_destinations(int handle, int ipv6) {
        int on = 1;
        if (ipv6) return setsockopt(handle, IPPROTO_IPV6, IPV6_RECVPKTINFO, &on, sizeof on);
        return setsockopt(handle, IPPROTO_IP, IP_PKTINFO, &on, sizeof on);
    }

    /* Make the destination of `query` the source of `reply`, by reusing the query's control message. The interface is
       cleared where possible, because the route back may use another one. */
    static void ew_reply_from_destination(struct msghdr* query, struct msghdr* reply) {
        struct cmsghdr* control = CMSG_FIRSTHDR(query);
        reply->msg_control = NULL;
        reply->msg_controllen = 0;
        if (control == NULL || (query->msg_flags & MSG_CTRUNC)) return;
        if (control->cmsg_level == IPPROTO_IP && control->cmsg_type == IP_PKTINFO) {
            struct in_pktinfo info;
            memcpy(&info, CMSG_DATA(control), sizeof info);
            /* Zero in packets that were queued before the option was set. */
            if (info.ipi_spec_dst.s_addr == 0) info.ipi_spec_dst = info.ipi_addr;
            info.ipi_ifindex = 0;
            memcpy(CMSG_DATA(control), &info, sizeof info);
            reply->msg_control = control;
            reply->msg_controllen = CMSG_SPACE(sizeof info);
        }
        if (control->cmsg_level == IPPROTO_IPV6 && control->cmsg_type == IPV6_PKTINFO) {
            struct in6_pktinfo info;
            memcpy(&info, CMSG_DATA(control), sizeof info);
            if (IN6_IS_ADDR_MULTICAST(&info.ipi6_addr)) return;
            if (!IN6_IS_ADDR_LINKLOCAL(&info.ipi6_addr)) info.ipi6_ifindex = 0;
            memcpy(CMSG_DATA(control), &info, sizeof info);
            reply->msg_control = control;
            reply->msg_controllen = CMSG_SPACE(sizeof info);
        }
    }
    """
    ctypedef unsigned int socklen_t

    struct msghdr:
        void* msg_name
        socklen_t msg_namelen
        iovec* msg_iov
        size_t msg_iovlen
        void* msg_control
        size_t msg_controllen

    ctypedef struct ew_control:
        pass

    struct mmsghdr:
        msghdr msg_hdr
        unsigned int msg_len

    struct sockaddr_storage:
        unsigned short ss_family

    struct sockaddr_in:
        uint16_t sin_port
        int sin_addr

    struct sockaddr_in6:
        uint16_t sin6_port
        int sin6_addr

    int AF_INET, AF_INET6, MSG_DONTWAIT
    int ew_report_destinations(int handle, int ipv6)
    void ew_reply_from_destination(msghdr* query, msghdr* reply) nogil
    int recvmmsg(int handle, mmsghdr* packets, unsigned int count, int flags, void* timeout) nogil
    int sendmmsg(int handle, mmsghdr* packets, unsigned int count, int flags) nogil


cdef struct Space:
    mmsghdr packets[PACKETS_MAX]
    mmsghdr answers[PACKETS_MAX]
    iovec packet_parts[PACKETS_MAX]
    iovec answer_parts[PACKETS_MAX]
    sockaddr_storage senders[PACKETS_MAX]
    ew_control destinations[PACKETS_MAX]
    size_t control_bytes                # of each destination; 0 unless the socket is bound to a wildcard
    uint8_t received[PACKETS_MAX][PACKET_BYTES_MAX]
    uint8_t written[PACKETS_MAX][ANSWER_BYTES_MAX]


cdef inline bint _has_port(const sockaddr_storage* sender) noexcept nogil:
    """Whether anything can be sent there."""
    if sender.ss_family == AF_INET6:
        return (<const sockaddr_in6*>sender).sin6_port != 0
    return (<const sockaddr_in*>sender).sin_port != 0


cdef int _check(Datagrams packets, int number) except -1:
    if not 0 <= number < packets.count:
        raise IndexError("there is no such packet")
    return 0


@cython.final
cdef class Datagrams:
    """Takes packets from a UDP socket, and sends answers to those who have sent them. Only `pause` waits.

    `receive` takes some, `packet` and `sender` tell of each by its number, `answer` notes an answer, and `send` sends
    all of them. The socket must be bound already.
    """

    def __cinit__(self, socket not None):
        cdef int i
        self.socket = socket
        self.space = <Space*>calloc(1, sizeof(Space))
        if self.space == NULL:
            raise MemoryError("out of memory")
        if socket.family in (AF_INET, AF_INET6) and socket.getsockname()[0] in ("0.0.0.0", "::", "::ffff:0.0.0.0"):
            if ew_report_destinations(socket.fileno(), socket.family == AF_INET6) < 0:
                PyErr_SetFromErrno(OSError)
            self.space.control_bytes = sizeof(ew_control)
        for i in range(PACKETS_MAX):
            if self.space.control_bytes:
                self.space.packets[i].msg_hdr.msg_control = &self.space.destinations[i]
            self.space.packet_parts[i].iov_base = self.space.received[i]
            self.space.packet_parts[i].iov_len = PACKET_BYTES_MAX
            self.space.packets[i].msg_hdr.msg_iov = &self.space.packet_parts[i]
            self.space.packets[i].msg_hdr.msg_iovlen = 1
            self.space.packets[i].msg_hdr.msg_name = &self.space.senders[i]
            self.space.answer_parts[i].iov_base = self.space.written[i]
            self.space.answers[i].msg_hdr.msg_iov = &self.space.answer_parts[i]
            self.space.answers[i].msg_hdr.msg_iovlen = 1

    def __dealloc__(self):
        free(self.space)

    def receive(self):
        """Take packets that have come, at most PACKETS_MAX; whether there may be more. Drops answers not sent."""
        cdef int handle = self.socket.fileno()
        cdef int count = -1, i, _tried
        self.answers = 0
        with nogil:
            for i in range(PACKETS_MAX):
                self.space.packets[i].msg_hdr.msg_namelen = sizeof(sockaddr_storage)
                self.space.packets[i].msg_hdr.msg_controllen = self.space.control_bytes
            # An answer to somebody who has gone comes back as an error of the next call, which others needn't bear.
            for _tried in range(PACKETS_MAX):
                count = recvmmsg(handle, self.space.packets, PACKETS_MAX, MSG_DONTWAIT, NULL)
                if count >= 0 or errno == EAGAIN:
                    break
            self.count = max(count, 0)
            for i in range(self.count):
                # Sending there fails, and would take those behind it another call.
                if not _has_port(&self.space.senders[i]):
                    self.space.packets[i].msg_len = 0
        return self.count == PACKETS_MAX

    def pause(self, long microseconds):
        """Wait for a packet for less than a second; whether there is one."""
        cdef int handle = self.socket.fileno()
        cdef bint ready
        with nogil:
            ready = poller_pause(handle, 1000 * microseconds)
        return ready

    def send(self):
        """Send the answers. What the system doesn't take now is lost, as packets are; who asked asks again."""
        cdef int handle = self.socket.fileno()
        cdef int at = 0, sent
        cdef bint again = False
        with nogil:
            while at < self.answers:
                sent = sendmmsg(handle, self.space.answers + at, self.answers - at, MSG_DONTWAIT)
                if sent > 0:
                    at += sent
                    again = False
                elif errno == EAGAIN or errno == ENOBUFS:
                    break
                else:
                    # Perhaps it is the error of an earlier one: then this one goes out now. Else it never does.
                    at += again
                    again = not again
        self.answers = 0

    # -- for other modules

    cdef const uint8_t* packet(self, int number, size_t* size) noexcept nogil:
        size[0] = self.space.packets[number].msg_len
        return self.space.received[number]

    cdef const uint8_t* sender(self, int number, size_t* size) noexcept nogil:
        cdef sockaddr_storage* sender = &self.space.senders[number]
        if sender.ss_family == AF_INET6:
            size[0] = 16
            return <const uint8_t*>&(<sockaddr_in6*>sender).sin6_addr
        size[0] = 4
        return <const uint8_t*>&(<sockaddr_in*>sender).sin_addr

    cdef uint8_t* room(self) noexcept nogil:
        return self.space.written[self.answers]

    cdef void add(self, int number, size_t size) noexcept nogil:
        cdef msghdr* answer = &self.space.answers[self.answers].msg_hdr
        answer.msg_name = &self.space.senders[number]
        answer.msg_namelen = self.space.packets[number].msg_hdr.msg_namelen
        answer.msg_iov.iov_len = size
        ew_reply_from_destination(&self.space.packets[number].msg_hdr, answer)
        self.answers += 1

    # -- the same for Python

    def query(self, int number):
        """A packet. One that can't be answered is empty."""
        cdef size_t size
        _check(self, number)
        cdef const uint8_t* data = self.packet(number, &size)
        return data[:size]

    def address(self, int number):
        """The address of who has sent it, as the network has it: 4 bytes, or 16."""
        cdef size_t size
        _check(self, number)
        cdef const uint8_t* data = self.sender(number, &size)
        return data[:size]

    def answer(self, int number, bytes data not None):
        """Note the answer to a packet, for `send`: one for each."""
        _check(self, number)
        if len(data) > ANSWER_BYTES_MAX or self.answers == PACKETS_MAX:
            raise ValueError("there is no room for this answer")
        memcpy(self.room(), <const uint8_t*>data, len(data))
        self.add(number, len(data))
