"""Which consistency level a command has, and how long it may wait."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.server.redis.dispatch cimport FAMILY_WRITE, Command, KeyWalk, keys_begin, keys_next
from everwrite.server.redis.resp cimport Parser
from everwrite.server.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM
from everwrite.util.arguments cimport bytes_slice


@cython.final
cdef class Levels:
    """The default level, the levels and home regions of buckets, and the request timeout."""

    def __cinit__(self):
        self.configure(LEVEL_LOCAL_QUORUM, {}, 2.0)
        self.set_homes({})

    def configure(self, consistency, buckets, double timeout_seconds):
        """Set the level of commands that name none, its exceptions by key prefix, and how long a command may wait."""
        self.buckets = Buckets(buckets)
        self.bucket_count = self.buckets.count
        self.default_level = int(consistency)
        self.across = max([int(consistency)] + [int(level) for level in buckets.values()]) > LEVEL_ALL
        self.timeout_ns = <int64_t>(timeout_seconds * 1e9)

    def set_homes(self, homes):
        """Say which keys are written in which region, by prefix: 1 in this one, a higher number in another.

        Writes of the latter go up to Python.
        """
        self.homes = Buckets(homes)
        self.home_count = self.homes.count

    def level_of_keys(self, keys):
        """The level of a command on these keys that names none: the strongest that one of them asks for."""
        cdef int strongest = 0
        for key in keys:
            strongest = max(strongest, self.buckets.level(bytes_slice(<bytes?>key)) or self.default_level)
        return strongest or self.default_level

    cdef int level_by_keys(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        cdef int level, strongest = 0
        if command == NULL or not command.keyed:
            return min(self.default_level, LEVEL_ALL)
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            level = self.buckets.level(walk.key)
            strongest = max(strongest, level if level else self.default_level)
        return strongest if strongest else self.default_level

    cdef bint crosses_homes(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        cdef int home, first = 0
        while command.family == FAMILY_WRITE and keys_next(&walk):
            home = self.homes.level(walk.key)
            if home and first and home != first:
                return True
            first = first or home
        return False

    cdef bint writes_away(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        if command == NULL or not command.keyed or command.family != FAMILY_WRITE:
            return False
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            if self.homes.level(walk.key) > 1:
                return True
        return False
