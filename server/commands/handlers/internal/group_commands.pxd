"""Groups: several commands that are routed, run, logged and replicated as one.

`EW.GROUP commands key...` is the form for clients. The client's node turns EXEC into
`EW.EXEC database commands versions key...` (or EW.EXEC_RO), whose first keys are the watched ones, and WATCH into
`EW.VERSIONS mode key...`. The node that runs them keeps no state in between, so it need not be the same one.
"""

from everwrite.server.commands.resp.dispatch cimport Call, Command

# Whether a command of a transaction is left to the client's node. Its element in the reply is a placeholder.
cdef bint runs_at_client(const Command* command) noexcept nogil
# The id of the database that is selected after a call, if `database` was before it.
cdef int database_after(const Command* command, const Call* call, int database) noexcept nogil
