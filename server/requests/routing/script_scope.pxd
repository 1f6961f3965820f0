"""The keys that a script or handler uses besides those that it was routed by; key_admission.pxd has the rules.

A leader that is catching up reads a command's declared keys from a quorum first. It learns the others by running the
script: that run is rolled back, the keys are fetched, and the command starts again until it uses no unfetched key.
Keys that may show part of a transaction are fetched in the same way. Two other runs are rolled back, and then wait:
one that writes a key of another home for ordered commands, and one that lists keys at a node that is catching up.
"""

cimport cython

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.scripting.redis_library cimport KeyScope
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.key_admission cimport KeyAdmission
from everwrite.server.requests.routing.key_spread cimport KeySpread
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.util.coding cimport Slice


@cython.final
cdef class ScriptScope(KeyScope):
    cdef Quorums quorums
    cdef Leaders leaders
    cdef Levels levels
    cdef CallFrame frame
    cdef const Connection* connection   # that it is from
    cdef QuorumReads reads
    cdef KeySpread spread
    cdef KeyAdmission admission
    cdef list unfetched                 # the keys that have made it `stale`
    cdef bint lacks                     # the connection's trace, or its session, has made it `stale`
    cdef bint waits                     # it is `stale` until two homes are one, or the leader has caught up
    cdef dict fetches                   # a `_Fetch` by connection id

    cdef inline void begin(self, const Connection* c) noexcept nogil:
        self.connection = c
        self.stale = self.timed_out = self.lacks = self.waits = False
        self.may_repeat = c.batch.traced or c.disk.undone_reads
        self.in_session = c.session.causal or (c.batch.traced and c.session.seen.size != 0)

    cdef inline bint is_trial(self) noexcept nogil:
        """Whether the run is rolled back without a reply, and left to Python."""
        return self.stale and self.lacks

    # After a stale run, ask a quorum for the keys, or refuse the command so that the owner of its trace gets them.
    # False: the command's time is up, and its error reply stays.
    cdef bint fetch(self, Connection* c, int level) noexcept with gil

    cdef bint _allows_all(self) noexcept nogil
    cdef int _use(self, Slice key, bint writes, bint chosen, bint is_plain) noexcept nogil
    cdef void _trace(self, const Slice* key, bint writes, int database) noexcept with gil
    cdef void _note_use(self, Slice key) noexcept with gil
    cdef bint _may_try(self) noexcept with gil
    cdef object _current_fetch(self)
