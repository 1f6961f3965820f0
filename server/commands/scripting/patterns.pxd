"""Lua's pattern functions, under the time limit: the stock matcher cannot be interrupted and recurses without bound."""

from everwrite.server.commands.scripting.lua cimport State


# Set find, match, gmatch, gfind and gsub in the table on top of the stack.
cdef void add_pattern_functions(State* L) noexcept nogil
