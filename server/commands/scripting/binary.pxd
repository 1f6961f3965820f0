"""The libraries for binary data, compatible with those of Redis: `cmsgpack`, `struct` and `bit`."""

from everwrite.server.commands.scripting.lua cimport State


cdef void push_cmsgpack(State* L) noexcept nogil
cdef void push_struct(State* L) noexcept nogil
cdef void push_bit(State* L) noexcept nogil
