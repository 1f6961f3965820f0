"""Redis's conversions between RESP replies and Lua values."""

from libc.stdint cimport uint8_t

from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.commands.scripting.lua cimport State
from everwrite.util.coding cimport Slice


# Push the value of the well-formed reply at `at`. Returns the reply's end.
cdef const uint8_t* push_reply(State* L, const uint8_t* at) noexcept nogil
# Push a table with one field, such as {err = text}.
cdef void push_tagged(State* L, const char* field, Slice text) noexcept nogil
# Pop a value and write it as a reply. `booleans`: the script speaks RESP3, so they are not integers and nulls.
# False: it is nested too deeply, or `reply.failed`.
cdef bint reply_with_value(State* L, Reply* reply, bint booleans) noexcept nogil
# Write text that is part of a line: it ends at a NUL, and line breaks become blanks.
cdef void reply_line_part(Reply* reply, Slice text) noexcept nogil
