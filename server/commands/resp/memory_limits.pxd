"""What commands ask of the limits on live data. `requests.eviction` implements it; `Call.memory` has it."""

from libc.stdint cimport uint64_t

from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.util.coding cimport Slice


cdef enum:
    # An entry's share of the tables beside its bytes, as MEMORY USAGE and maxmemory count it.
    ENTRY_OVERHEAD_BYTES = 48


cdef inline const char* oom_error() noexcept nogil:
    return b"OOM command not allowed when used memory > 'maxmemory'."


cdef class MemoryLimits:
    # Whether a database, by its id, is above its limit with nothing to evict.
    cdef bint is_full(self, int database) noexcept nogil
    # Whether a command with the arguments of `call` could add data to a full database.
    cdef bint refuses(self, const Command* command, const Call* call) noexcept nogil
    # Record that a command uses its keys.
    cdef void touch(self, const Command* command, const Call* call) noexcept nogil
    # The timestamp of a stored key's last recorded use; 0: there is none.
    cdef uint64_t last_use(self, Slice key) noexcept nogil
    # Its logarithmic access counter; -1: its policy is not LFU.
    cdef int frequency(self, Slice key) noexcept nogil
