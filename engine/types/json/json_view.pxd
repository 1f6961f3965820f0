"""What a JSON document shows: a pure function of its elements, which join like the fields of a map.

The newest write of an element wins. Its other writes are *losers*, and hide all that the same updates wrote below it.
Without a write, a trace keeps a container and increments keep a number. A number includes its live increments.

Invariant: the ancestors of a live element are live, because an update that writes an element also writes its ancestors
or leaves traces on them. Without losers, a container shows exactly its live children and the items of its runs.
Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Element, ElementDot, Replacement
from everwrite.types.json.json_runs cimport JsonRun
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    JSON_OVERHEAD_MAX = 128 << 20       # bytes of names and dots, in a read of a whole document that has a limit
    JSON_STEPS_PER_VALUE = 32           # what each value of a document adds to an operation's budget


cdef class JsonNode:
    cdef readonly JsonNode parent
    cdef readonly bytes name            # of its element
    cdef readonly int depth
    cdef readonly bytes text            # a scalar's; None for a container
    cdef bytes step                     # from the parent; empty for the root
    cdef bytes path                     # all steps, each as a slice: what the names below it continue
    cdef uint8_t container              # JSON_OBJECT, JSON_ARRAY or 0
    cdef uint64_t order                 # among the members of an object
    cdef bytes losers                   # the dots of its losing writes
    cdef bytes hidden                   # the dots that do not show below it: those, and the ancestors' losers

    cdef JsonNode below(self, bytes step)   # a child that has not been loaded
    cdef bytes children_prefix(self)
    cdef bint encloses(self, Slice name) noexcept   # whether that element lies below it


cdef class JsonView:
    cdef Keyspace keys                  # None once the lock has been released
    cdef bytes key                      # None: the loaded key, in the middle of a join
    cdef bint expired                   # when it was opened: no key expires within an operation
    cdef bint absent                    # the key shows no document
    cdef Replacement only               # unless its timestamp is 0, no other writes and no increments show
    cdef int64_t steps_left, bytes_left
    cdef int64_t steps_spare            # from which the items of runs add to `steps_left`, when they are first read
    cdef set runs_met                   # their names
    cdef Dot implied_dot                # of the write that `imply` has added last
    cdef Buffer implied_value
    cdef int failure                    # the status behind the last exception, or 0

    cdef int check(self, int status) except? -1
    cdef int status_of(self, error) noexcept
    cdef int open(self, Keyspace keys, bytes key) except -1
    cdef int reload(self) except -1
    cdef int charge(self, int64_t steps, int64_t size) except -1
    cdef int open_walk(self, Walk* walk, bytes prefix, bint reverse=*) except -1
    cdef bint next_live(self, Walk* walk, Slice* rest) except -1
    cdef const ElementDot* winner(self, bytes hidden) noexcept
    cdef bint imply(self, Slice name) except -1
    cdef bint load_writes(self, bytes name) except -1
    cdef JsonRun shown_run(self, Slice name, bytes hidden, bint counted)
    cdef list load_runs(self, JsonNode array, bint counted)
    cdef bint is_hidden(self, const ElementDot* write, bytes hidden) noexcept
    cdef const ElementDot* shown_write(self, Slice name, bytes hidden) except? NULL
    cdef bytes losers(self, const ElementDot* winner, bytes hidden)
    cdef bint shows(self, const ElementDot* winner) noexcept
    cdef JsonNode resolve(self, JsonNode node)
    cdef JsonNode load(self, JsonNode node)
    cdef JsonNode load_root(self)
    cdef list load_stored(self, JsonNode node, Py_ssize_t limit, bint reverse, JsonNode first=*)
    cdef list load_children(self, JsonNode node, Py_ssize_t limit, bint reverse, JsonNode first=*)
    cdef JsonNode stored_item(self, JsonNode node, int64_t index)
    cdef object read(self, JsonNode node)
    cdef uint64_t rank(self, bytes name) except? 0


cdef JsonNode json_root_node()          # not loaded
cdef bytes json_sliced(bytes step)
cdef list json_steps_of(bytes name)
cdef bint json_has_dot(bytes dots, const ElementDot* write) noexcept
# A number with the live increments of its element: the exact sum and what shows. `text` is None without a write.
cdef tuple json_counted(const Element* element, bytes text)
# The value that rewrites an element, as `elements.put_written` has it.
cdef int put_json_written(const Element* element, Buffer* into) noexcept with gil
# As `elements.kind_content`: the root's location and the text of the loaded document, or with `only` of those writes.
cdef int json_content(Keyspace keys, const Replacement* only, size_t limit, Buffer* into) noexcept with gil
