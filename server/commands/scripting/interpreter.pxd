"""Runs scripts and functions in one Lua state, which caches what it has compiled.

A cached script runs without the GIL. Only a miss asks the `Catalog`, in Python.
Thread safety: none; needs the store's lock.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.commands.scripting.limits cimport Limits
from everwrite.server.commands.scripting.lua cimport Function, State
from everwrite.server.commands.scripting.redis_library cimport KeyScope, Session
from everwrite.util.coding cimport Slice


cdef struct Job:
    # What runs in protected mode.
    Function work
    Reply* reply            # gets the result, or the error
    size_t mark             # where that begins
    int cache               # the registry slot of the table that `name` is a key of
    Slice name
    const char* context     # precedes the message of an error; NULL: the script's name and line follow it
    bint missing            # the cache does not have it
    bint reported           # the error has been written
    # Running:
    const Call* call
    size_t key_count
    Slice label
    # Compiling:
    Slice source
    Slice body              # the script as EVAL sends it; NULL data: it is only known by its SHA-1
    int flags


cdef class BusyHandler:
    # Called every few milliseconds from within a script that has passed the busy threshold. True: stop the script.
    cdef bint serve(self, bint is_function, bint wrote) noexcept nogil


@cython.final
cdef class Interpreter:
    cdef Store store
    cdef readonly object catalog
    cdef KeyScope scope
    cdef BusyHandler busy_handler
    cdef public int64_t time_limit_ms
    cdef public int64_t busy_threshold_ms
    cdef public size_t memory_limit_bytes
    cdef int redis_version
    cdef State* state                   # NULL until it is needed
    cdef Limits limits
    cdef Session session
    cdef Job job
    cdef readonly bint busy             # Lua code is running
    cdef int64_t allowed_ms             # the time limit of the last job
    cdef int64_t timed_out_ms           # monotonic, when a job last exceeded its time limit; 0: never
    cdef uint64_t version               # of the catalog, when the caches were filled
    cdef readonly size_t cached_scripts

    cdef void _run(self, Call* call, int cache, bint read_only) noexcept nogil
    cdef void _invoke(self, Call* call, int cache, Slice name, size_t key_count) noexcept nogil
    cdef bint _fetch(self, Call* call, int cache, Slice name) noexcept with gil
    cdef void _check_version(self) noexcept nogil
    cdef bint _protected(self, Function work, Reply* reply, size_t extra_bytes) noexcept nogil
    cdef int64_t _time_allowed_ms(self) noexcept nogil
    cdef void _report_abort(self) noexcept nogil
    cdef void _tidy(self) noexcept nogil
    cdef void _close(self) noexcept nogil
    cdef int _open(self) except -1
    cdef bytes _perform(self, Function work, const char* context)
    cdef int _define_script(self, bytes sha, bytes body, bint by_body) except -1
    cdef int _define_library(self, bytes function) except -1
    cdef int _remember(self, bytes body) except -1
