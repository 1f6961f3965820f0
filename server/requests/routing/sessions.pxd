"""Commands in a causal session whose token this node has reached. sessions/causal_sessions.py waits for the others.

All functions need the store's lock.
"""

from everwrite.crdt.clock cimport Vector
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.util.coding cimport Slice

# Prepare the command that the connection's parser holds: set `seen` to what its keys show, and record a write's
# dependencies, which WATCH disregards. False: nothing was done, and the command has to go the slow way.
# A transaction that comes from there is not `causal`, and only has its dependencies recorded.
cdef bint session_begin(
    Store store, Levels levels, const Connection* c, const Command* command, Call* call, Vector* seen
) noexcept nogil
# Add what one key shows to `seen`. False: the command has to be rolled back, and go the slow way.
cdef bint session_read(Store store, Levels levels, Slice key, Vector* seen) noexcept nogil
