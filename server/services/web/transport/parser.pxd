"""Parses the HTTP/1.1 requests of one connection with httptools, and enforces the limits that it lacks. Sans-I/O."""

cimport cython


@cython.final
cdef class ParsedRequest:
    cdef readonly str method
    cdef readonly str version
    cdef readonly bytes path            # as it was sent, still percent-encoded
    cdef readonly bytes query
    cdef readonly list headers          # pairs in their order, with lower-case names
    cdef readonly dict fields           # the last value of each name
    cdef readonly bint keep_alive
    cdef readonly object length         # the announced size of the body in bytes; None: it is chunked
    cdef readonly list body             # the pieces that have arrived and that nobody has taken yet
    cdef readonly size_t received       # all bytes of the body so far
    cdef readonly bint complete


@cython.final
cdef class RequestParser:
    cdef readonly object requests       # a deque, oldest first
    cdef readonly object error          # the `Refused` for what follows the last request, or is within its body
    cdef readonly bint in_head          # part of a request head has arrived
    cdef object limits
    cdef size_t target_bytes_max, header_bytes_max, headers_max, body_bytes_max
    cdef object parser
    cdef bytes target
    cdef list headers
    cdef size_t header_bytes
    cdef ParsedRequest current
    cdef bytes upgrade_head
    # Bytes since the last piece of a body or end of a request: httptools buffers a header of any size.
    cdef size_t overhead

    cpdef feed(self, bytes data)
    cdef int _check(self, ParsedRequest request) except -1
