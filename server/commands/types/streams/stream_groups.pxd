"""Handlers of XGROUP, and what the other commands on consumer groups share."""

from everwrite.types.streams.consumer_groups cimport ConsumerGroup
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice

cdef enum:
    REPEATS_MAX = 8            # of a key or an ID in one command: each copies entries into the reply again

cdef enum Activity:
    ACTIVITY_POLLED            # the consumer has asked and got nothing
    ACTIVITY_BLOCKED           # ... and waits now
    ACTIVITY_SERVED

# Returns 0 if it has replied, or a negative Status, which replaces what it has replied.
ctypedef int (*GroupHandler)(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil

cdef void run_with_group(Store store, Call* call, GroupHandler handler) noexcept nogil

# These return 1, 0 after replying an error, or a negative Status.
# `context` ends the error.
cdef int open_group(
    Keyspace keys, Call* call, ConsumerGroup* group, Slice key, Slice name, const char* context
) noexcept nogil
# Of the loaded stream, the group that a subcommand of XGROUP or XINFO names.
cdef int open_named_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil

cdef int refuse_with(Call* call, const char* error) noexcept nogil                   # returns 0
cdef int refuse_subcommand(Call* call, const char* container) noexcept nogil         # returns 0
# Create the consumer or refresh its times, and save the group. A Status.
cdef int save_with_consumer(Keyspace keys, Call* call, ConsumerGroup* group, Slice name, int activity) noexcept nogil
