"""The environment of scripts: an allow-list of globals, all read-only, none of which escapes the limits.

A read-only table is an empty proxy whose metatable refers to the real table, which no script can reach.
"""

from everwrite.server.commands.scripting.lua cimport State
from everwrite.util.coding cimport Slice


# Make the sandbox the state's globals. Replaces the `redis` library on top of the stack by the real table of globals.
cdef void install_sandbox(State* L) noexcept nogil
# Push the function that source text compiles to, and return True; or push a message. Bytecode is refused.
cdef bint compile_source(State* L, Slice source, const char* name) noexcept nogil
