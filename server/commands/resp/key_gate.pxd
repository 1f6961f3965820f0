"""Keeps commands away from the keys that this region does not serve."""

cimport cython

from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.util.coding cimport Slice


@cython.final
cdef class KeyGate:
    cdef KeyFilter barred
    cdef object explain, explain_record
    cdef bytes error

    # These return NULL if the command may run, else an error that is valid until the next call.
    # With `may_forward` it is empty for a command that another region is to run.
    cdef const char* check_command(
        self, const Command* command, const Slice* args, size_t count, bint may_forward
    ) noexcept nogil
    cdef const char* check_key(self, Slice key, bint may_forward) noexcept nogil
    cdef const char* check_database(self, int database) noexcept nogil
    # Of a command whose reply is recorded with its first key.
    cdef const char* check_record(self, const Command* command, const Slice* args, size_t count) noexcept with gil
    cdef const char* _explain(self, Slice key, bint may_forward) noexcept with gil
    cdef const char* _ask(self, function, tuple arguments) noexcept
