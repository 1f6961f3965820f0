"""Commands with keys in several partitions; see key_spread.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memcpy

from everwrite.crdt.databases cimport database_of
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Command, KeyWalk, arity_fits, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, slice_equal, slice_of

from everwrite.server.commands.handlers.command_table import TABLE


cdef inline void _keep_example(Spread* spread, int place, Slice key) noexcept nogil:
    spread.sizes[place] = min(key.size, <size_t>EXAMPLE_BYTES_MAX)
    if key.size:
        memcpy(spread.keys[place], key.data, spread.sizes[place])


cdef inline size_t _shared_bytes(const uint8_t* prefix, size_t size, Slice key) noexcept nogil:
    cdef size_t at = 0
    size = min(size, key.size)
    while at < size and prefix[at] == key.data[at]:
        at += 1
    return at


@cython.final
cdef class KeySpread:
    """Counts, by database and command, the calls that a ring change could break."""

    def __cinit__(self, Routes routes not None):
        self.routes = routes

    cdef void begin(self, const Command* command, const Parser* parsed, int64_t now_ns) noexcept nogil:
        cdef KeyWalk walk
        self.watching = False
        if command.divisible or not arity_fits(command, parsed.count):
            return
        walk = keys_begin(command, parsed.args, parsed.count)
        if not keys_next(&walk) or walk.key.size > KEY_BYTES_MAX:
            return
        self.watching, self.command, self.now_ns = True, command.index, now_ns
        self.first, self.partition, self.counted = walk.key, -1, NULL
        self.shared = min(walk.key.size, <size_t>EXAMPLE_BYTES_MAX)
        while keys_next(&walk):
            self.note(walk.key)

    cdef void note(self, Slice key) noexcept nogil:
        cdef Spread* spread
        if not self.watching or key.size > KEY_BYTES_MAX or slice_equal(key, self.first):
            return
        self.shared = _shared_bytes(self.first.data, self.shared, key)
        if self.counted != NULL:
            self.counted.shared = min(self.counted.shared, self.shared)
            return
        if self.partition < 0:
            self.partition = self.routes.quorums.ring_partition(self.first)
        if self.routes.quorums.ring_partition(key) == self.partition:
            return
        self.counted = spread = self._entry(database_of(key))
        if spread.count:
            self.shared = min(self.shared, _shared_bytes(spread.keys[0], spread.shared, self.first))
        spread.shared = self.shared
        spread.count += 1
        spread.last_ns = self.now_ns
        _keep_example(spread, 0, self.first)
        _keep_example(spread, 1, key)

    cdef Spread* _entry(self, int database) noexcept nogil:
        cdef Spread* spread = self.spreads
        cdef int i
        for i in range(self.used):
            if self.spreads[i].command == self.command and self.spreads[i].database == database:
                return &self.spreads[i]
            if self.spreads[i].last_ns < spread.last_ns:
                spread = &self.spreads[i]
        if self.used < SPREADS_MAX:
            spread = &self.spreads[self.used]
            self.used += 1
        spread.command, spread.database, spread.count = self.command, database, 0
        return spread

    def report(self):
        """A list of (database id, command name, calls, seconds since the last, two stored keys of it, shared prefix).

        All keys of the counted calls start with the shared prefix. It and the keys are truncated.
        """
        cdef Spread* spread
        cdef int i
        found = []
        for i in range(self.used):
            spread = &self.spreads[i]
            first = slice_bytes(slice_of(spread.keys[0], spread.sizes[0]))
            second = slice_bytes(slice_of(spread.keys[1], spread.sizes[1]))
            age = (monotonic_ns() - spread.last_ns) / 1e9
            name = TABLE[spread.command].name
            found.append((spread.database, name, spread.count, age, (first, second), first[: spread.shared]))
        return found
