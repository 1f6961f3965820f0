"""The packets of a UDP socket, many with one system call, and the answers to them."""

from libc.stdint cimport uint8_t


cdef enum:
    PACKETS_MAX = 16                    # at a time
    PACKET_BYTES_MAX = 4096             # of one that comes; what is behind them is lost
    ANSWER_BYTES_MAX = 4096


cdef struct Space                       # for packets and answers: allocated once


cdef class Datagrams:
    cdef object socket
    cdef Space* space
    cdef readonly int count             # packets that `receive` has taken last
    cdef int answers                    # waiting for `send`

    # A packet, valid until the next `receive`. One that can't be answered has no bytes.
    cdef const uint8_t* packet(self, int number, size_t* size) noexcept nogil
    # The address of who has sent it as the network has it: 4 bytes, or 16.
    cdef const uint8_t* sender(self, int number, size_t* size) noexcept nogil
    # Where the next answer is written, ANSWER_BYTES_MAX at most; `add` then says how long it is, and for which packet.
    cdef uint8_t* room(self) noexcept nogil
    cdef void add(self, int number, size_t size) noexcept nogil
