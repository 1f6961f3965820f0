"""Chaining of the SUBSCRIBE and UNSUBSCRIBE commands of one connection.

Such a command is deferred until the region has confirmed it. Clients need not read the confirmation: they may subscribe
and at once cause a message through another connection. So a subscription command does not queue behind an unconfirmed
one. It runs and takes over the deferral, and the confirmations of both are sent once the region knows of both.
"""

from everwrite.server.requests.connections.connection cimport Connection


# Whether the command with this index in the table, or -1, is (P|S)SUBSCRIBE or (P|S)UNSUBSCRIBE.
cdef bint is_subscription(int index) noexcept nogil

# Whether the connection waits only for a confirmation, and may run a further subscription command meanwhile.
cdef bint may_chain(const Connection* c) noexcept nogil
