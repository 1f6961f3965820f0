"""Records the assumptions of commands (keys/races/assumptions.pxd), by their rows' `assumes`.

A read in a script becomes an assumption when the script goes on to change the value of the same key.
The count that a removal returns is an assumption where something shows that the client acts on it: the member is then
pushed to a list, the key is polled for due members, a script goes on to push or count, or the prefix is strict.
Thread safety: needs the store's lock.
"""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command

# Run a handler on a store that has assumptions.
cdef void run_assuming(Store store, const Command* command, Call* call) noexcept nogil
