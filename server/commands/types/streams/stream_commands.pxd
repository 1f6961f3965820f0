"""Handlers of the commands on a stream's entries, and the arguments and replies that all stream commands share."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.types.streams.stream_format cimport StreamId
from everwrite.util.coding cimport Slice


cdef inline bint is_symbol(Slice text, char symbol) noexcept nogil:
    return text.size == 1 and text.data[0] == <uint8_t>symbol


# Parse `ms-seq` or `ms`; unless `strict`, also `-` and `+`.
cdef bint parse_stream_id(Slice text, uint64_t missing_sequence, bint strict, StreamId* found) noexcept nogil

# These return False if they have replied an error.
cdef bint id_argument(Reply* reply, Slice text, uint64_t missing_sequence, bint strict, StreamId* found) noexcept nogil
cdef bint start_argument(Reply* reply, Slice start, StreamId* low) noexcept nogil
cdef bint interval_arguments(Reply* reply, Slice start, Slice end, StreamId* low, StreamId* high) noexcept nogil
cdef bint block_argument(Keyspace keys, Reply* reply, Slice text, int64_t* block_ms) noexcept nogil
# Parse the arguments in [first, end) into `call.scratch`, sorted and each once. Returns how many there are, or -1 after
# replying an error. `repeats`: how often the most frequent one was named.
cdef int64_t distinct_ids(Call* call, size_t first, size_t end, size_t* repeats) noexcept nogil

# Move what was replied from offset `end` on, at most 64 bytes, to offset `at`.
cdef void move_to_front(Reply* reply, size_t at, size_t end) noexcept nogil
# Put the header of an aggregate in front of its elements, which begin at offset `at`.
cdef void insert_header(Reply* reply, size_t at, char type_byte, int64_t count) noexcept nogil
cdef void reply_stream_id(Reply* reply, StreamId value) noexcept nogil
cdef int reply_entry(Reply* reply, StreamId entry, Slice body) noexcept nogil
# Reply with an array of the loaded stream's entries. Returns how many, or an error.
cdef int64_t reply_entry_range(
    Keyspace keys, Reply* reply, StreamId low, StreamId high, uint64_t count, bint reverse
) noexcept nogil
