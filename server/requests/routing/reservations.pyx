"""Keys that are held for another region; see reservations.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport strcmp

from everwrite.keys.changes.change_cursor cimport user_key_hash
from everwrite.server.commands.resp.dispatch cimport FAMILY_WRITE, Command, KeyWalk, keys_begin, keys_next
from everwrite.server.requests.connections.connection cimport Connection, monotonic_ns
from everwrite.util.coding cimport Slice

cdef enum:
    # Longer than a round trip between regions, and well below the request timeout of the commands that wait.
    RESERVED_NS = 500_000_000
    # The first region to abort is next in line for so long, and gets the key if its client retries in vain.
    RETRIED_NS = 2_000_000_000


@cython.final
cdef class Reservations:
    """The reservations at one node."""

    cdef bint holds(self, const Connection* c, const Command* command) noexcept nogil:
        cdef int64_t now = monotonic_ns()
        cdef KeyWalk walk = keys_begin(command, c.parser.args, c.parser.count)
        cdef const Reservation* held
        cdef uint64_t key_hash
        if now >= self.until_ns:
            self.until_ns = 0
        while self.until_ns and command.family == FAMILY_WRITE and keys_next(&walk):
            key_hash = user_key_hash(walk.key)
            held = &self.table[key_hash % RESERVATIONS]
            if held.key_hash == key_hash and now < held.until_ns and held.region != c.batch.region:
                if command.may_block or not held.of_element:
                    return True
        return False

    cdef void note(self, const Connection* c, const Command* command, Slice reply) noexcept nogil:
        cdef KeyWalk walk
        cdef Reservation* held
        cdef uint64_t key_hash
        cdef bint is_own
        if not (command.may_block or strcmp(command.text, b"ew.exec") == 0) or reply.size < 2:
            return
        cdef bint aborted = not command.may_block and (reply.data[0] == c'_' or reply.data[1] == c'-')
        cdef int64_t now = monotonic_ns()
        walk = keys_begin(command, c.parser.args, c.parser.count)
        while keys_next(&walk):
            key_hash = user_key_hash(walk.key)
            held = &self.table[key_hash % RESERVATIONS]
            is_own = held.key_hash == key_hash and held.region == c.batch.region
            if not aborted and is_own:
                held.until_ns, held.next_until_ns = min(held.until_ns, now), 0
            elif aborted and now < held.next_until_ns:
                if is_own:
                    self._reserve(key_hash, c.batch.region, False)
            elif aborted and now >= held.until_ns:
                held.key_hash, held.region, held.next_until_ns = key_hash, c.batch.region, now + RETRIED_NS

    cdef void reserve_element(self, uint64_t key_hash, int region) noexcept nogil:
        self._reserve(key_hash, region, True)

    cdef void _reserve(self, uint64_t key_hash, int region, bint of_element) noexcept nogil:
        cdef Reservation* held = &self.table[key_hash % RESERVATIONS]
        cdef int64_t now = monotonic_ns()
        if now >= 2 * held.until_ns - held.began_ns:
            held[0] = Reservation(key_hash, region, of_element, 0, now, now + RESERVED_NS)
            self.until_ns = held.until_ns
