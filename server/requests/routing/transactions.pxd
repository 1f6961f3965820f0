"""MULTI, EXEC and WATCH at the client's node.

Commands are queued as text. EXEC and WATCH become one command each (internal/group_commands.pxd), which takes the same
path as any other. The reply to EXEC goes straight to the client unless the transaction has commands that this node
answers. Then it is *replayed*: its elements are copied to the output, and each of those commands runs in its place.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.crdt.key_map cimport KeyMap
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Call, Command
from everwrite.server.commands.resp.resp cimport Parser, Reply
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.util.coding cimport Buffer, Slice


cdef enum Verb:
    VERB_OTHER = 0
    VERB_EFFECT = 1             # must not run twice, like a write
    VERB_FORBIDDEN = 2          # within a transaction
    VERB_QUIT = 3
    VERB_RESET = 4
    VERB_MULTI = 5
    VERB_DISCARD = 6
    VERB_UNWATCH = 7
    VERB_WATCH = 8
    VERB_EXEC = 9


cdef inline void fail_transaction(Connection* c) noexcept nogil:
    """A command was refused. If that was between MULTI and EXEC, the EXEC fails."""
    c.transaction.failed |= c.transaction.open


@cython.final
cdef class Transactions:
    cdef Connections connections
    cdef Levels levels
    cdef uint8_t verbs[COMMANDS_MAX]
    cdef Parser parser                  # of commands that are replayed
    cdef Buffer key

    cdef inline int verb_of(self, const Command* command) noexcept nogil:
        return self.verbs[command.index] if command != NULL else VERB_OTHER

    cdef inline bint concerns(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether `take` has to see a command."""
        return c.transaction.open or self.verb_of(command) >= VERB_RESET

    cdef inline bint answers_at_once(self, const Command* command) noexcept nogil:
        """Whether `take` always writes the reply to a command that concerns it."""
        return self.verb_of(command) not in (VERB_QUIT, VERB_RESET, VERB_WATCH, VERB_EXEC)

    # Handle a command, whose keys are in client form: write its reply, or leave a command in `c.request`.
    # False: it has to run as usual.
    cdef bint take(
        self, Connection* c, const Command* command, const Parser* parsed, Slice text, Reply* reply
    ) noexcept nogil
    # Whether a command is an EXEC whose reply will be that of `put_exec`.
    cdef bint is_plain_exec(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil
    # Append the command that runs the connection's transaction. Nonzero: out of memory.
    cdef int put_exec(self, Connection* c, Buffer* out) noexcept nogil
    # Replace the database and the watched and declared keys by those that their names have in another mapping.
    cdef int remap(self, Connection* c, KeyMap before, KeyMap after) except -1
    # Forget the transaction and the watched keys.
    cdef void end(self, Connection* c) noexcept nogil
    # Go on with the reply in `c.captured`, or with a replay.
    cdef void resume(self, Connection* c) noexcept nogil

    cdef void _queue(self, Connection* c, const Command* command, Call* call, Slice text) noexcept nogil
    cdef bint _declare(self, Connection* c, const Command* command, Call* call) noexcept nogil
    cdef bint _fits(self, Connection* c, size_t more, Reply* reply) noexcept nogil
    cdef void _watch(self, Connection* c, const Command* command, Call* call) noexcept nogil
    cdef void _exec(self, Connection* c, Reply* reply) noexcept nogil
    cdef void _take_versions(self, Connection* c, Reply* reply) noexcept nogil
    cdef void _replay(self, Connection* c, Reply* reply) noexcept nogil
