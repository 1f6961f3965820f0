"""Keys that a home holds briefly for another region, whose clients would otherwise lose every race for them.

A remote WATCH loop needs a round trip without a write to its keys, and a woken client a round trip in which no other
takes its element. Other regions' commands, and the home's own, wait meanwhile. Reservations affect only fairness, so
they are kept by a hash of the key, and one may displace another.

Invariant: a key is free for at least as long as it was last held, so the other clients do not starve either.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.util.coding cimport Slice

cdef enum:
    RESERVATIONS = 256


cdef struct Reservation:
    # Times are monotonic.
    uint64_t key_hash
    int region                  # as `ServedBatch.region`
    bint of_element             # only blocking commands wait
    int64_t next_until_ns       # until then the region is next in line, after an abort
    int64_t began_ns
    int64_t until_ns


@cython.final
cdef class Reservations:
    cdef Reservation table[RESERVATIONS]
    cdef int64_t until_ns               # none lasts longer; 0: there are none

    # Whether the connection's parsed command has to wait.
    cdef bint holds(self, const Connection* c, const Command* command) noexcept nogil
    # Another region's parsed command has run, with this reply.
    cdef void note(self, const Connection* c, const Command* command, Slice reply) noexcept nogil
    # A blocked client of a region was woken.
    cdef void reserve_element(self, uint64_t key_hash, int region) noexcept nogil

    cdef void _reserve(self, uint64_t key_hash, int region, bint of_element) noexcept nogil
