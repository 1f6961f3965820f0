"""XADD's IDMP and IDMPAUTO. Each message is remembered in a record of once_commands.pxd, named by a hash of its IDs.

Functions take the stream from `call.args[1]`, use `call.scratch`, and return a negative Status on error.
"""

from libc.stdint cimport uint8_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.types.streams.stream_format cimport StreamId
from everwrite.util.coding cimport Slice


cdef struct MessageId:
    uint8_t hash[16]


# Without a `name`, the message is identified by its `count` fields and values, in any order of the pairs.
cdef MessageId message_id(Slice producer, Slice name, const Slice* items, size_t count) noexcept nogil
# Find the entry that the message, whose fields begin at `call.args[at]`, has added: 1, or 0 if it is new.
cdef int message_lookup(Keyspace keys, Call* call, const MessageId* message, size_t at, StreamId* entry) noexcept nogil
# The message has just added `entry`.
cdef int message_record(Keyspace keys, Call* call, const MessageId* message, StreamId entry) noexcept nogil
