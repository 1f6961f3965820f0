"""Editing a JSON document. json_view.pxd says what its elements show.

An edit is one change. It removes what it has seen of the value that it replaces, writes the new value's elements under
one dot, and leaves a trace on each ancestor. Its size therefore depends on these two values and on their depth alone.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.positions cimport Place
from everwrite.types.json.json_view cimport JsonNode, JsonView
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class JsonDocument(JsonView):
    cdef bint writable
    cdef bint restoring                 # a document that merges have taken beyond the limit of values is written whole
    cdef int64_t added, removed         # values, by the change that is being built
    cdef dict masks                     # that it adds, as bytearrays by the names of their runs

    cdef int begin_edit(self, JsonNode parent, bint anew=*) except -1
    cdef int end_edit(self) except -1
    cdef int load_removed(self, JsonNode node) except -1
    cdef int put_trace(self, JsonNode node) except -1
    cdef int put_removal(self, Slice name, bytes dots) except -1
    cdef int remove_below(self, JsonNode node, bytes dots) except -1
    cdef int put_value(self, int depth, bytes path, bytes step, uint64_t order, value) except -1
    cdef int replace(self, JsonNode node, value, bint sets_root=*) except -1


# Add to a change that sets the root the parts that remove the old document. A status.
cdef int put_root_removals(Keyspace keys) noexcept nogil
# Add the result of `json_runs_for` to the change. `prefix` is an item's name without its last step. A status.
cdef int put_json_runs(Keyspace keys, bytes prefix, const Place* place, list runs) except? -1
# Write a JSON text at a location (see `json_view.location_of`), and create the containers that lead there, also in
# place of other values. It keeps the TTL, and removes any other type. 1; ERR_DECODE for an invalid text or location.
# A location that ends with "append" adds the text's children to an existing container; see `crdt.json_parts`.
cdef int op_json_write(Keyspace keys, Slice key, Slice location, Slice text) noexcept with gil
