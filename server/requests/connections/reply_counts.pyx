"""Counts replies and errors as they leave for a client's socket; see reply_counts.pxd."""

cimport cython
from libc.stdint cimport uint8_t
from libc.string cimport memcmp, memcpy, strlen

from everwrite.server.requests.connections.client cimport session_note_unserved
from everwrite.server.requests.connections.connection cimport Connection

# Failover clients keep asking a region that they have left, and no request of the application fails by that.
cdef const char* FAILED_CHECK = b"UNAVAILABLE health check failed: "
# Libraries send this subcommand on every connection, and go on without it if the user lacks the right.
cdef const char* DENIED_PROBE = b" has no permissions to run the 'client|maint_notifications' command"


@cython.final
cdef class ReplyCounts:
    """What the Redis clients of a node have been sent. `replies` excludes pub/sub messages."""

    def __cinit__(self):
        memcpy(self.codes[0].code, b"ERR", 3)
        self.code_count = 1

    cdef void count(self, Connection* c) noexcept nogil:
        cdef const uint8_t* data = c.output.data
        cdef size_t at = c.socket.sent + c.scan.counted, size = c.output.size, line, length
        cdef uint8_t kind
        while at + 2 < size:
            kind = data[at]
            if kind == c'$' and c.scan.nested and data[at + 2] == c'\r':
                # A short string in an array: most of a long reply.
                c.scan.nested -= 1
                at += 6 + (data[at + 1] & 15)
                continue
            line = at = at + 1
            length = 0
            while at < size and data[at] != c'\r':
                length = 10 * length + (data[at] & 15)
                at += 1
            if c.scan.nested:
                c.scan.nested -= 1
            elif kind != c'>' and not (kind == c'*' and c.session.subscribed and c.session.protocol == 2):
                self.replies += 1
            if kind == c'-':
                _count_sent_error(self, <const char*>data + line, at - line)
                if _reports_missing_replicas(data + line, at - line):
                    session_note_unserved(c)
            elif data[line] == c'-':
                pass    # a null of RESP2
            elif kind == c'$' or kind == c'=':
                at += min(length, size) + 2
            elif kind == c'*' or kind == c'~' or kind == c'>':
                c.scan.nested += length
            elif kind == c'%':
                c.scan.nested += 2 * length
            at += 2

    def errors(self):
        """The number of errors by code, including those inside arrays. Codes after the first 64 count as ERR."""
        return {self.codes[i].code.decode("ascii"): self.codes[i].count for i in range(self.code_count)}


cdef bint _reports_missing_replicas(const uint8_t* text, size_t size) noexcept nogil:
    return size >= 12 and not (
        memcmp(text, b"UNAVAILABLE ", 12) and memcmp(text, b"READTIMEOUT ", 12) and memcmp(text, b"WRITETIMEOUT", 12)
    )


cdef bint _ends_with(const char* text, size_t size, const char* ending) noexcept nogil:
    cdef size_t length = strlen(ending)
    while size and (text[size - 1] == c'\r' or text[size - 1] == c'\n'):
        size -= 1
    return size >= length and memcmp(text + size - length, ending, length) == 0


cdef void _count_sent_error(ReplyCounts self, const char* text, size_t size) noexcept nogil:
    cdef size_t length = 0, i = 0
    if size >= strlen(FAILED_CHECK) and memcmp(text, FAILED_CHECK, strlen(FAILED_CHECK)) == 0:
        return
    if _ends_with(text, size, DENIED_PROBE):
        return
    # Scripts choose their own texts, and a code becomes the label of a metric.
    while length < size and (c'A' <= text[length] <= c'Z' or text[length] == c'_'):
        length += 1
    if 0 < length <= SENT_CODE_BYTES_MAX and (length == size or text[length] == c' '):
        while i < self.code_count and (self.codes[i].code[length] or memcmp(self.codes[i].code, text, length)):
            i += 1
        if i == SENT_CODES_MAX:
            i = 0
        elif i == self.code_count:
            memcpy(self.codes[i].code, text, length)
            self.code_count += 1
    self.codes[i].count += 1
