"""The `cjson` library, compatible with Lua CJSON 2.1.0 as Redis ships it."""

from everwrite.server.commands.scripting.lua cimport State


cdef void push_cjson(State* L) noexcept nogil
