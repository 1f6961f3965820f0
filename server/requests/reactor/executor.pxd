"""The path of one command: parse, act on its admission, ask a quorum if need be, execute, and hold its reply."""

cimport cython
from libc.stdint cimport int64_t, uint8_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.auth.policy cimport Policy
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.admission cimport Admission
from everwrite.server.requests.reactor.command_stats cimport CommandStats
from everwrite.server.requests.reactor.disk_waits cimport DiskWaits
from everwrite.server.requests.reactor.events cimport Events
from everwrite.server.requests.reactor.evictions cimport Evictions
from everwrite.server.requests.reactor.forwarding cimport Forwarder
from everwrite.server.requests.reactor.python_commands cimport PythonCommands
from everwrite.server.requests.reactor.redirects cimport Redirects
from everwrite.server.requests.reactor.shedding cimport Shedding
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.server.requests.routing.script_scope cimport ScriptScope
from everwrite.server.requests.routing.transactions cimport Transactions
from everwrite.util.coding cimport Slice


@cython.final
cdef class Executor:
    cdef Store store
    cdef Connections connections
    cdef Levels levels
    cdef Quorums quorums
    cdef Leaders leaders
    cdef QuorumReads reads
    cdef HeldReplies replies
    cdef ReplyLog reply_log
    cdef Forwarder forwarder
    cdef PythonCommands python
    cdef Shedding shedding
    cdef ScriptScope script_scope
    cdef Policy policy
    cdef Events events
    cdef CommandStats stats
    cdef Transactions transactions
    cdef Blocking blocking
    cdef DiskWaits disk_waits
    cdef Redirects redirects
    cdef Admission admission
    cdef Evictions evictions
    cdef StoreRound round
    cdef bint waking                    # it runs the attempts of woken clients
    cdef bint resolves                  # reads of keys with several values go up to Python
    cdef CallFrame frame
    cdef object encode_token            # positions to text; None: Python answers EW.TOKEN
    cdef const Command* token_command
    cdef int prefetched                 # commands of the pipeline, from the current one on
    cdef bint took_long                 # the last command may have
    cdef bint missed                    # the last command has missed a block, and was undone
    cdef bint follows_write             # the round had written when the running command began

    # Begin a round that runs commands until the monotonic time `ends_ns`.
    cdef void begin_round(self, int64_t ends_ns) noexcept nogil
    # Unlock the store, if the round has locked it.
    cdef void end_round(self) noexcept nogil
    # Execute the commands at the start of `data`, and keep what is left of it.
    cdef void run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil
    # The same for the commands in its input.
    cdef void run_waiting(self, Connection* c) noexcept nogil
    # Answer with an error (the parser's when NULL) and close: what follows can't be understood.
    cdef void break_off(self, Connection* c, const char* error) noexcept nogil

    cdef size_t _dispatch(self, Connection* c, Slice text, size_t available, bint sent) noexcept nogil
    cdef bint _intercept(self, Connection* c, const Command* command, Slice text, bint sent) noexcept nogil
    cdef bint _denies(self, Connection* c, const Command* command) noexcept nogil
    cdef bint _transact(self, Connection* c, const Command* command, Slice text) noexcept nogil
    cdef bint _detours(self, Connection* c, const Command* command, Slice rest) noexcept nogil
    cdef void _divert(self, Connection* c, const Command* command, int verdict, Slice text) noexcept nogil
    cdef size_t _resume(self, Connection* c, Slice following) noexcept nogil
    cdef void _run_woken(self, Connection* running) noexcept nogil
    cdef void _block(self, Connection* c, size_t start) noexcept nogil
    cdef void _refuse(self, Connection* c, const char* why) noexcept nogil
    cdef void _refused(self, Connection* c) noexcept nogil
    cdef bint _read_quorum(self, Connection* c, int level, bint current, Slice rest) noexcept nogil
    cdef void _execute(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil
    cdef void _run_on_store(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil
    cdef bint _call(self, Connection* c, const Command* command, int level) noexcept nogil
    cdef void _end_session_command(self, Connection* c, size_t start, bint changed) noexcept nogil
    cdef bint _tell_token(self, Connection* c) noexcept with gil
    cdef void _take_limit(self, Connection* c) noexcept nogil
    cdef void _defer(self, Connection* c) noexcept nogil
