"""Applies the access policy to the commands and the input of client sockets. Other nodes are trusted."""

from everwrite.server.commands.auth.policy cimport ALLOWED, Denial, Policy
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.client cimport session_log_in, session_set_user
from everwrite.server.requests.connections.connection cimport Connection, has_socket, output_waiting
from everwrite.util.coding cimport buffer_slice, slice_of

cdef enum:
    ANONYMOUS_ARGUMENTS_MAX = 10
    ANONYMOUS_BYTES_MAX = 16 << 10      # of an argument or an inline command
    ANONYMOUS_OUTPUT_MAX = 64 << 10


cdef inline Denial judge_command(Policy policy, Connection* c, const Command* command, const Parser* p) noexcept nogil:
    """The verdict on a command that a connection has sent."""
    cdef Denial denial
    cdef int database
    denial.verdict = ALLOWED
    if not has_socket(c) or command == NULL:
        return denial
    if c.session.anonymous_ns and not policy.requires_login:
        session_log_in(c)
    # An empty name stands for all rights, and saves forwarded commands their context.
    if c.session.user.size == 0 and policy.restricts_default and not session_set_user(c, slice_of(b"default", 7)):
        return policy.judge_client(True, buffer_slice(&c.session.user), 0, command, p.args, p.count)
    if c.session.anonymous_ns or c.session.user.size or policy.audited[command.index]:
        database = c.transaction.database if c.transaction.open else c.session.database
        return policy.judge_client(
            c.session.anonymous_ns != 0, buffer_slice(&c.session.user), database, command, p.args, p.count
        )
    return denial


cdef inline const char* anonymous_excess(const Connection* c, size_t unparsed) noexcept nogil:
    """The error for a client that has not logged in and is over a limit, or NULL. `unparsed`: of its last command."""
    cdef const Parser* p = &c.parser
    cdef size_t i
    if p.count + <size_t>p.remaining > ANONYMOUS_ARGUMENTS_MAX:
        return b"ERR Protocol error: unauthenticated multibulk length"
    if p.bulk > ANONYMOUS_BYTES_MAX if p.remaining else unparsed > ANONYMOUS_BYTES_MAX:
        return b"ERR Protocol error: unauthenticated bulk length"
    for i in range(p.count):
        if p.args[i].size > ANONYMOUS_BYTES_MAX:
            return b"ERR Protocol error: unauthenticated bulk length"
    if output_waiting(c) > ANONYMOUS_OUTPUT_MAX:
        return b"ERR Protocol error: too many commands before authentication"
    return NULL


cdef inline bint needs_judging(Policy policy, const Connection* c, const Command* command) noexcept nogil:
    """False if `judge_command` would allow the command and do nothing else. Saves the hot path its call."""
    return command != NULL and (
        c.session.anonymous_ns != 0 or c.session.user.size != 0 or policy.restricts_default
        or policy.audited[command.index] != 0
    )
