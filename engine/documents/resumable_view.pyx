"""A view for readers that release the store's lock in the middle of a document, such as search indexes."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.crdt.positions cimport Segment, segment_next
from everwrite.crdt.state cimport ElementDot
from everwrite.types.json.json_format cimport JSON_ARRAY, json_is_trace
from everwrite.types.json.json_view cimport JsonNode, JsonView
from everwrite.util.coding cimport Slice, slice_of

from heapq import heappop, heappush

from everwrite.errors import TooLargeError

__all__ = ["ResumableView"]

# The most that one step reads, unless a single scalar is larger.
cdef enum:
    STEP_CHILDREN = 256
    STEP_BYTES = 256 << 10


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

    With `hides_survivors`, `member` and `pages` omit what may be left of a replaced or deleted value after a concurrent
    edit: containers that have only traces, and the items that the last writer of their array has not put there.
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

    def limit(self, int64_t steps, int64_t size):
        """Take a budget of so many visits and bytes, until `renew`."""
        self.steps_left, self.steps_spare, self.bytes_left = steps, 0, size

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

    def small_value(self, JsonNode node not None):
        """As `value`, but None for a container that is too large for one step."""
        self.reload()
        return self.within_step(node, 0, None) if node.container else self.read(node)

    def pages(self, JsonNode node not None):
        """As `children`, in lists that take one step each and may be empty. The view may be detached between them."""
        cdef list page, members = []
        cdef JsonNode child, first = None
        cdef Py_ssize_t count = STEP_CHILDREN
        cdef bint is_last = not node.container
        while not is_last:
            self.reload()
            page = self.load_children(node, 1, False, first) if count == 1 else self.within_step(node, count, first)
            if page is None:
                count = max(count // 4, 1)
                yield []
                continue
            if not (is_last := len(page) < count):
                child = page[len(page) - 1]
                first, count = node.below(child.step + b"\0"), min(2 * count, <Py_ssize_t>STEP_CHILDREN)
            if self.hides_survivors:
                page = self.without_survivors(node, page)
            if node.container == JSON_ARRAY:
                yield page
                continue
            # Members are stored by name, and listed in the order in which they were added.
            for child in page:
                heappush(members, (child.order, child.step, child))
            if not is_last:
                yield []
        while members:
            yield [heappop(members)[2] for _ in range(min(len(members), <Py_ssize_t>STEP_CHILDREN))]

    cdef object within_step(self, JsonNode node, Py_ssize_t count, JsonNode first):
        """Up to `count` children from `first`, or with 0 the value. None, at no charge, beyond `STEP_BYTES`."""
        cdef int64_t steps = self.steps_left + self.steps_spare, size = self.bytes_left
        cdef int64_t reserve = max(size - <int64_t>STEP_BYTES, 0)
        self.bytes_left -= reserve
        try:
            return self.load_children(node, count, False, first) if count else self.read(node)
        except TooLargeError:
            if self.steps_left < 0 or not reserve:
                raise
            self.steps_left, self.bytes_left = steps - self.steps_spare, size - reserve
            return None
        finally:
            self.bytes_left += reserve

    cdef list without_survivors(self, JsonNode node, list children):
        cdef const ElementDot* write
        if node.container == JSON_ARRAY:
            write = self.write_of(node)
            children = [each for each in children if write != NULL and _was_added_since(each, write)]
        return [each for each in children if not self.is_remnant(each)]
