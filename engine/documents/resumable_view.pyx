"""A view for readers that release the store's lock in the middle of a document, such as search indexes."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.crdt.positions cimport Segment, segment_next
from everwrite.crdt.state cimport ElementDot
from everwrite.types.json.json_format cimport JSON_ARRAY, JSON_OBJECT, json_is_trace
from everwrite.types.json.json_view cimport JsonNode, JsonView
from everwrite.util.coding cimport Slice, slice_of

__all__ = ["ResumableView"]


cdef bint _was_added_since(JsonNode item, const ElementDot* write) noexcept:
    """Whether an item's position is from the author of its array's `write`, and not older than that."""
    cdef Slice position = slice_of(<char*>item.step + 1, len(item.step) - 1)
    cdef Segment segment, last
    last.end = 0
    while segment_next(position, last.end, &segment) == 1:
        last = segment
    return last.end != 0 and last.origin == write.dot.origin and last.timestamp >= write.dot.timestamp


@cython.final
cdef class ResumableView(JsonView):
    """Reads the document that it is attached to. Its budget lasts until `renew`, through any number of attachments.

    With `hides_survivors` it omits what may be left of a replaced or deleted value after a concurrent edit: containers
    that have only traces, and the items that the last writer of their array has not put there.
    """

    cdef public bint hides_survivors
    cdef int64_t first_steps, first_spare, first_bytes

    def attach(self, JsonView document not None):
        """Read a newly opened document. `detach` is due before its context ends."""
        self.keys, self.key, self.expired, self.absent = document.keys, document.key, document.expired, document.absent
        self.first_steps, self.first_spare = document.steps_left, document.steps_spare
        self.first_bytes = document.bytes_left

    def detach(self):
        """Until the next `attach`, reads raise `ClosedError`."""
        self.keys = None

    def renew(self):
        """Take the full budget of the attached document."""
        self.steps_left, self.steps_spare, self.bytes_left = self.first_steps, self.first_spare, self.first_bytes
        self.runs_met = None

    cdef const ElementDot* write_of(self, JsonNode container) except? NULL:
        """The write that a container shows; NULL if it has only traces. It is valid until the next read."""
        self.load_writes(container.name)
        cdef const ElementDot* write = self.winner(container.hidden)
        return NULL if write == NULL or json_is_trace(write.value) else write

    cdef bint is_remnant(self, JsonNode node) except -1:
        return node.container != 0 and self.write_of(node) == NULL

    def member(self, JsonNode node not None, str key not None):
        child = JsonView.member(self, node, key)
        return None if self.hides_survivors and child is not None and self.is_remnant(child) else child

    def children(self, JsonNode node not None):
        cdef list children = JsonView.children(self, node)
        cdef const ElementDot* write
        if not self.hides_survivors:
            return children
        if node.container == JSON_ARRAY:
            write = self.write_of(node)
            children = [each for each in children if write != NULL and _was_added_since(each, write)]
        return [each for each in children if not self.is_remnant(each)]

    def value(self, JsonNode node not None):
        if not (self.hides_survivors and node.container):
            return JsonView.value(self, node)
        if node.container == JSON_OBJECT:
            return {each.key: self.value(each) for each in self.children(node)}
        return [self.value(each) for each in self.children(node)]

    def length(self, JsonNode node not None):
        return len(self.children(node)) if self.hides_survivors else JsonView.length(self, node)

    def item(self, JsonNode node not None, int64_t index):
        if not self.hides_survivors or node.container != JSON_ARRAY:
            return JsonView.item(self, node, index)
        cdef list items = self.children(node)
        index += len(items) if index < 0 else 0
        return items[index] if 0 <= index < len(items) else None

    def items(self, JsonNode node not None, int64_t start, Py_ssize_t count):
        if not self.hides_survivors:
            return JsonView.items(self, node, start, count)
        return self.children(node)[start:][:count]
