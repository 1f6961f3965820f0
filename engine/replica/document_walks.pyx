"""Reading all of a JSON document, in memory that does not grow with it."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t

from everwrite.replica.store cimport Store
from everwrite.types.json.json_format cimport JSON_OBJECT
from everwrite.types.json.json_view cimport JsonNode, JsonView

from everwrite.errors import TooLargeError
from everwrite.storage.scratch_map import ScratchMap
from everwrite.types.json.json_parts import LargeContainer

__all__ = ["read_lazily"]

cdef enum:
    PAGE_CHILDREN = 1024
    PAGE_CHILDREN_BYTES = 4 << 20


def read_lazily(Store store not None, bytes key not None, int64_t bytes_max):
    """The value of a document that does not change. A container of over about `bytes_max` is a `LargeContainer`."""
    cdef _DocumentReader reader = _DocumentReader()
    reader.view.keys, reader.view.key, reader.bytes_max = store.keyspace, key, bytes_max
    with reader:
        return reader.value_of(reader.view.load_root())


@cython.final
cdef class _DocumentReader:
    """Reads one document piece by piece. As a context manager, it holds the store's lock with the key loaded."""

    cdef JsonView view
    cdef int64_t bytes_max

    def __cinit__(self):
        self.view = JsonView.__new__(JsonView)

    def __enter__(self):
        self.view.keys.lock()
        try:
            self.view.keys.errors.check_usable()
            self.view.reload()
        except BaseException:
            self.view.keys.unlock()
            raise

    def __exit__(self, *_):
        self.view.keys.unlock()

    cdef object value_of(self, JsonNode node):
        self.view.bytes_left = self.bytes_max if node.container else INT64_MAX
        try:
            return self.view.read(node)
        except TooLargeError:
            if node.container == JSON_OBJECT:
                return LargeContainer({}, self.members(node))
            return LargeContainer([], enumerate(self.items(node)))
        finally:
            self.view.bytes_left = INT64_MAX

    def items(self, JsonNode array):
        children = _walk_children(self.view, array)
        while True:
            with self:
                if (child := next(children, None)) is None:
                    return
                value = self.value_of(child)
            yield value

    def members(self, JsonNode parent):
        """They are stored by name, but shown in the order in which they were added."""
        cdef JsonNode child
        steps = ScratchMap(self.view.keys.lsm)
        with self:
            for child in _walk_children(self.view, parent):
                steps.put(b"%016x%016x" % (child.order, len(steps)), child.step)
        for _, step in steps.items():
            with self:
                child = self.view.load(parent.below(step))
                value = self.value_of(child)
            yield child.key, value


def _walk_children(JsonView view, JsonNode node):
    """Yield a container's children in the order of their names."""
    cdef Py_ssize_t limit = PAGE_CHILDREN
    cdef JsonNode first = None
    while True:
        view.bytes_left = PAGE_CHILDREN_BYTES if limit > 2 else INT64_MAX
        try:
            page = view.load_children(node, limit, False, first)
        except TooLargeError:
            limit = max(limit // 8, 2)
            continue
        finally:
            view.bytes_left = INT64_MAX
        first = page.pop() if len(page) == limit else None
        yield from page
        if first is None:
            return
        limit = min(2 * limit, <Py_ssize_t>PAGE_CHILDREN)
