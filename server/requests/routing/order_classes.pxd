"""Whether a command is *ordered*, and so runs at its home, by the `Order` of its row and by its arguments."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    OPTIONS_MAX = 8
    VERDICTS = 1024


cdef struct OrderRule:
    int order                       # an `Order`
    # Each of these turns LOCAL into HOME, or HOME into LOCAL.
    char options[OPTIONS_MAX][8]
    int option_count
    bint by_path, by_filter
    size_t options_at               # no command with at most so many words has an option or a path
    bint scores                     # the first number ends the options
    bint by_sha
    bint stores                     # a result; it is ordered if the destination is also a source
    int commands_at
    int read_specs                  # a bit for each key specification whose keys it reads, and keeps the value of
    bint may_only_read              # it does so unless it has the option SET


cdef struct Verdict:
    uint64_t script                 # a hash of its text or SHA-1
    int64_t read_only_until_ns      # 0: it writes


@cython.final
cdef class OrderClasses:
    cdef OrderRule rules[COMMANDS_MAX]
    cdef Verdict verdicts[VERDICTS]
    cdef object catalog
    # Of the transaction that is being classified:
    cdef Parser parser
    cdef Buffer uses                # the hash of each key, with the lowest bit set for a write
    cdef int kinds                  # bit 0: a key is read; bit 1: a key is written

    cdef inline bint is_ordered(self, const Command* command, const Slice* args, size_t count) noexcept nogil:
        """The command must fit its arity."""
        cdef const OrderRule* rule = &self.rules[command.index]
        return (rule.order or count > rule.options_at) and self._is_ordered(command, args, count, False)

    cdef bint _is_ordered(self, const Command* command, const Slice* args, size_t count, bint enclosed) noexcept nogil
    cdef bint _script_writes(self, Slice script, bint by_sha) noexcept nogil
    cdef bint _judge_script(self, Slice script, bint by_sha, Verdict* verdict, uint64_t name) noexcept with gil
    cdef bint _add_text(self, Slice text) noexcept nogil
    cdef bint _add_packed(self, Slice packed) noexcept with gil
    cdef bint _add(self, const Slice* args, size_t count) noexcept nogil
    cdef bint _reads_what_it_writes(self) noexcept nogil
