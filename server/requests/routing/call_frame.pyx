"""The running command of a frontend; see call_frame.pxd."""

cimport cython
from cpython.ref cimport PyObject
from libc.stdlib cimport calloc, free

from everwrite.crdt.clock cimport vector_free, vector_init
from everwrite.server.commands.handlers.noop_writes cimport NOOP_RUNS, NoopRun
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.util.coding cimport buffer_free


@cython.final
cdef class CallFrame:
    """The state of the running command. `host` has the node's services for handlers, as `StoreCall.host`, or is
    None."""

    def __cinit__(self, Levels levels not None, host):
        vector_init(&self.seen)
        self.host = host
        self.call.host = NULL if host is None else <PyObject*>host
        self.call.retry = &self.retry
        self.call.scratch = &self.scratch
        self.call.databases = levels.databases
        self.call.noop_runs = calloc(NOOP_RUNS, sizeof(NoopRun))
        if self.call.noop_runs == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        buffer_free(&self.scratch)
        buffer_free(&self.retry)
        vector_free(&self.seen)
        free(self.call.noop_runs)
