"""The quorum read before a command: other replicas send what they have of its keys beyond this node.

It precedes commands at ALL, at a leader that is catching up, and above ONE in a region without leases. All commands
that are ready in one tick share a question, and a connection's commands never overtake each other.

A command whose keys may show part of a transaction waits for a question too, which then needs no quorum; see
sessions/whole_reads.py.

Invariant: a connection is in `Connections.asking` while its state is PENDING_QUORUM.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, Lack, is_parked
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport LEVELS, Quorums
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    REFUSAL_BYTES = 200


cdef enum Refusal:
    REFUSAL_READ_TIMEOUT = 1
    REFUSAL_UNAVAILABLE = 2
    REFUSAL_LOADING = 3
    REFUSAL_TOO_LARGE = 4


cdef enum Asked:
    ASK_REFUSED = 0             # the first one is refused, which was replied
    ASK_UNDER_WAY = 1           # the connection waits, or its first command has nothing to be asked for
    ASK_MIXED = 2               # nothing was asked: after a few commands comes one that another node answers for


cdef struct Divider:
    size_t end              # of an item in the question
    int read_set


cdef inline bint take_credit(Connection* c, bint current) noexcept nogil:
    """Whether the pending command may run: a question covers it, or this node's state is `current` without one."""
    if c.read.credit == 0:
        c.read.anew &= not current
        return current
    c.read.credit -= c.read.refusal == 0
    return c.read.refusal == 0


cdef inline void restore_credit(Connection* c, size_t credit) noexcept nogil:
    """The pending command has not run after all. `credit`: the connection's before `take_credit`."""
    c.read.credit = credit


cdef inline void discard_credit(Connection* c) noexcept nogil:
    """The commands at the head need a new question: the old one is out of date, or counted one that did not use it."""
    c.read.credit = c.read.refusal = 0


cdef inline void repeat_question(Connection* c) noexcept nogil:
    """As `discard_credit`, but the new question keeps the deadline."""
    discard_credit(c)
    c.read.anew = True


cdef inline void cancel_repeat(Connection* c) noexcept nogil:
    """The pending command has been answered or forwarded, and does not repeat its question."""
    if c.read.anew:
        c.read.anew, c.read.deadline_ns = False, 0


cdef inline void end_question(Connection* c) noexcept nogil:
    """The replies so far have been released. Forget the deadline, unless a later command shares it."""
    if not (is_parked(c) or c.read.credit or c.read.anew):
        c.read.deadline_ns = 0


@cython.final
cdef class QuorumReads:
    cdef Store store
    cdef Connections connections
    cdef Levels levels
    cdef Quorums quorums
    cdef Leaders leaders
    cdef object peers
    cdef Parser scout                   # looks at the commands that may be asked for together
    cdef Buffer questions[LEVELS]       # by level: what this tick's commands ask for
    cdef Buffer dividers[LEVELS]        # when sharded: for each item of it the read set to ask
    cdef uint64_t question_numbers[LEVELS]
    cdef int64_t question_deadlines[LEVELS]     # monotonic, when the last of its commands gives up
    cdef bint needs_quorum[LEVELS]
    cdef bint partial                   # keys may be ahead of their logs
    cdef bint shown_ahead               # a command has seen such a key, so any other key may be behind that one
    cdef bint any_ahead                 # some key may show part of a transaction, and so may a listing
    cdef uint64_t newest_question
    cdef uint64_t restarts              # counts `ask_anew`, after which earlier answers are void
    cdef uint64_t questions_sent
    cdef uint64_t commands_asked
    cdef uint64_t unavailable
    cdef uint64_t read_timeouts

    # Let the replicas be asked for the keys of the commands from the start of `data` on, as far as they have the first
    # one's level; the store is locked. An Asked. `current`: the first one needs no quorum.
    cdef int ask(self, Connection* c, int level, bint current, const uint8_t* data, size_t size) noexcept nogil

    cdef inline bint checks(self, int level) noexcept nogil:
        """Whether commands at this level have to ask for whole transactions."""
        return self.partial and (level or self.quorums.alone or not self.quorums.sharded)

    # Whether a client's transaction or script, which may list keys, goes on waiting for a resync beyond its timeout.
    cdef bint outwaits_resync(self, const Connection* c) noexcept nogil
    # Whether a stored key may show part of a transaction at this level; the store is locked.
    cdef bint may_be_partial(self, int level, Slice key) noexcept nogil
    # Let the replicas be asked for more keys of the command that has just been tried; it then runs again.
    # False: they are too many.
    cdef bint ask_keys(self, Connection* c, int level, keys, int64_t deadline_ns) except -1
    # Count a `Refusal`, and write its error reply to `text`, which has REFUSAL_BYTES.
    cdef void describe(self, int refusal, Lack lack, char* text) noexcept nogil
    # Answer the pending command, whose question has failed, with that refusal.
    cdef void refuse_covered(self, Connection* c) noexcept nogil
    # Let the commands that wait for answers, or have them but have not run yet, be routed and asked for again.
    cdef void ask_anew(self) noexcept nogil
    cdef void expire(self, int64_t now) noexcept nogil
    # Hand up what this tick asks for.
    cdef int send(self) except -1

    cdef void _refuse(self, Connection* c, int refusal) noexcept nogil
    cdef void _open_question(self, int level) noexcept nogil
    cdef void _await_answer(self, Connection* c, int level) noexcept nogil
    cdef int _divide(self, int level, int partition) noexcept nogil
    cdef int _ask_for(self, Connection* c, int level, const Command* command) noexcept nogil
    cdef int _ask_for_record(self, Buffer* question) noexcept nogil
    cdef list _parts_of(self, int level)
