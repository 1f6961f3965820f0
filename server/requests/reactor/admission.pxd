"""Admission: the one place that decides what becomes of a parsed command. It changes no connection's state.

The executor asks about the command that it is at. `Forwarder` asks about those behind it, which it sends along; a
command that is not admitted there stays in the input, and gets its verdict when the executor reaches it.
"""

cimport cython
from libc.stdint cimport uint64_t
from libc.string cimport strcmp

from everwrite.server.commands.auth.policy cimport Policy
from everwrite.server.commands.resp.cursors cimport Cursors
from everwrite.server.commands.resp.dispatch cimport FAMILY_WRITE, Command
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, Muting
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.shedding cimport Shedding
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.server.requests.routing.key_admission cimport KeyAdmission
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.server.requests.routing.transactions cimport Transactions


cdef enum AdmissionVerdict:
    ADMIT_RUN = 0               # here, after a quorum read if its level needs one
    ADMIT_ROUTE = 1             # the same, unless its keys' route leads to another node
    ADMIT_FORWARD = 2           # through a slot, even if this node runs it
    ADMIT_DEFER = 3             # to Python: no single node answers for it, or it waits for a session or other regions
    ADMIT_DEFER_BRIEFLY = 4     # the same for a listing whose reply comes soon
    ADMIT_RETURN = 5            # to the sender of its batch, with the commands behind it
    ADMIT_REFUSE = 6            # with `Admission.error`


cdef inline bint may_write(const Command* command) noexcept nogil:
    return command != NULL and (command.family == FAMILY_WRITE or command.creates)


cdef inline bint is_health_check(const Connection* c, const Command* command, const Parser* p) noexcept nogil:
    """Whether a command is the PING of a failover client; see discovery/health_checks.py."""
    if not c.session.checks_health or p.count != 1 or c.transaction.results.size:
        return False
    return strcmp(command.text, b"ping") == 0


@cython.final
cdef class Admission:
    cdef StoreRound round
    cdef Connections connections
    cdef Levels levels
    cdef Quorums quorums
    cdef Leaders leaders
    cdef Policy policy
    cdef KeyAdmission keys
    cdef Transactions transactions
    cdef Shedding shedding
    cdef Cursors cursors                # of this store's scans
    cdef KeyGate gate                   # None: there are no residency rules
    cdef bint loading, loading_holds    # see `ClientControl.set_loading`
    cdef bint partial                   # as in `QuorumReads`
    cdef bint was_partial               # so clients may have the cursors of scans that run in another region
    cdef const char* error
    cdef uint64_t overdue               # commands that were refused because their clients no longer wait for them

    # Replace the keys in `p`, which are of `database`, by stored keys. An AdmissionVerdict; RUN: this region may use
    # them.
    cdef int resolve_keys(self, const Connection* c, Parser* p, int database, const Command** command) noexcept nogil

    # -- the commands behind the current one

    cdef inline bint may_read_ahead(self, const Connection* c) noexcept nogil:
        """False if the executor has to see the connection's next command, whatever that is."""
        return c.session.muted <= Muting.MUTE_ALL and not self.connections.pause

    # Whether the connection's user may run it, and the audit log need not record it.
    cdef bint authorizes(self, Connection* c, const Command* command, const Parser* p) noexcept nogil
    # Resolve the keys of an authorized command, and say whether it may go along.
    cdef bint admits_following(
        self, const Connection* c, Parser* p, int database, const Command** command
    ) noexcept nogil

    # -- the current command, which the connection's parser holds. `level`: as `Levels.shared_level`.

    cdef inline bint holds_back(self, const Connection* c, const Command* command, bint sent) noexcept nogil:
        """Whether it has to wait for held replies, or for the end of a pause. `sent`: it is not a further step."""
        return (c.held.spans.size or self.connections.pause) and self._holds_back(c, command, sent)

    # An AdmissionVerdict, once its keys are resolved.
    cdef int decide(self, const Connection* c, const Command* command, int level) noexcept nogil
    # The AdmissionVerdict on a data command that was about to run here, while `loading`.
    cdef int refuse_loading(self, const Connection* c, int level) noexcept nogil
    # Whether it is a client's listing above the level ONE, at the leader of a region whose nodes hold every key.
    cdef bint lists_at_leader(self, const Connection* c, const Command* command) noexcept nogil

    cdef bint _holds_back(self, const Connection* c, const Command* command, bint sent) noexcept nogil
    cdef bint _is_paused(self, const Connection* c, const Command* command) noexcept nogil
    cdef int _refuse(self, const char* error) noexcept nogil
    cdef const char* _residency_refusal(
        self, const Connection* c, const Command* command, const Parser* p
    ) noexcept nogil
    cdef bint _is_late_write(self, const Connection* c, const Command* command) noexcept nogil
    cdef bint _needs_steps(self, const Connection* c, const Command* command) noexcept nogil
    cdef bint _may_list_elsewhere(self, const Connection* c, const Command* command) noexcept nogil
    cdef int _place(self, const Connection* c, const Command* command, int level) noexcept nogil
    cdef bint _is_listing(self, const Connection* c, const Command* command) noexcept nogil
    cdef bint _leads_all(self) noexcept nogil
    cdef bint _scans_from_elsewhere(self, const Connection* c, const Command* command) noexcept nogil
