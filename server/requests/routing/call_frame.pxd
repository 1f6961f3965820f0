"""The outermost command that a frontend is running, and its working memory.

The executor fills it in for each command. The parts that limit, observe or repeat commands share it.
"""

cimport cython

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Buffer


@cython.final
cdef class CallFrame:
    cdef Call call
    cdef object host                    # owns `call.host`
    cdef Buffer retry                   # of `call`
    cdef Buffer scratch                 # likewise
    cdef Vector seen                    # by a command in a session
