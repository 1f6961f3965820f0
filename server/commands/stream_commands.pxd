"""Handlers of the stream commands that producers and plain readers call."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.stream_format cimport StreamId
from everwrite.keys.streams cimport EntryWalk
from everwrite.replica.store cimport Store
from everwrite.server.redis.dispatch cimport Call
from everwrite.server.redis.resp cimport Reply
from everwrite.util.coding cimport Slice


# Parse `ms-seq` or `ms`; unless `strict`, also `-` and `+`. False: the error was replied.
cdef bint id_argument(Reply* reply, Slice text, uint64_t missing_sequence, bint strict, StreamId* found) noexcept nogil
cdef void insert_header(Reply* reply, size_t at, char type_byte, int64_t count) noexcept nogil
cdef int reply_entry(Reply* reply, const EntryWalk* walk) noexcept nogil

cdef void run_xadd(Store store, Call* call) noexcept nogil
cdef void run_xlen(Store store, Call* call) noexcept nogil
cdef void run_xrange(Store store, Call* call) noexcept nogil
cdef void run_xrevrange(Store store, Call* call) noexcept nogil
cdef void run_xtrim(Store store, Call* call) noexcept nogil
cdef void run_xread(Store store, Call* call) noexcept nogil
