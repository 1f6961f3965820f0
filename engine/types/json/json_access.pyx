"""JSON documents of a store, for Python."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.crdt.state cimport KIND_JSON, head_count
from everwrite.keys.atomic cimport Savepoint, atomic_begin, atomic_end, atomic_mark, atomic_rewind, atomic_rollback
from everwrite.types.json.json_edits cimport JsonDocument
from everwrite.types.json.json_view cimport JSON_STEPS_PER_VALUE
from everwrite.replica.store cimport Store
from everwrite.util.status cimport Status

from everwrite.types.json.json_text import dump_json
from everwrite.errors import LocalProtocolError

__all__ = ["Documents", "read_text"]

# Budgets, so that no path can stall the store for long. The last two are shared by the documents of one context.
cdef enum:
    VISITS_MIN = 200000
    VISITS_MAX = 10000000
    READ_BYTES_MAX = 512 << 20


@cython.final
cdef class Documents:
    """A context that holds the store's lock, and in which documents can be opened.

    If it is `writable`, its edits are atomic: an exception undoes them all, also inside an enclosing atomic group.
    Otherwise leaving it commits them, unless there is such a group.
    """

    cdef Store store
    cdef bint writable, entered, nested
    cdef Savepoint savepoint
    cdef list opened

    def __init__(self, Store store not None, *, bint writable=False):
        self.store, self.writable, self.opened = store, writable, []

    def __enter__(self):
        cdef int status = Status.OK
        if self.entered:
            raise LocalProtocolError("the context has been entered already")
        self.store.lock()
        self.nested = self.store.keyspace.atomic
        if self.writable and self.nested:
            atomic_mark(self.store.keyspace, &self.savepoint)
        elif self.writable:
            status = atomic_begin(self.store.keyspace)
        if status < 0:
            self.store.unlock()
            self.store._check(status)
        self.entered = True
        return self

    def __exit__(self, kind, error, traceback):
        cdef JsonDocument document
        cdef int status = Status.OK
        if not self.entered:
            raise LocalProtocolError("the context has not been entered")
        self.entered = False
        for document in self.opened:
            document.keys = None
        self.opened.clear()
        if self.writable and kind is None and not self.nested:
            self.store.committer.checked_release(atomic_end(self.store.keyspace))
            return
        if self.writable and kind is not None and self.nested:
            status = atomic_rewind(self.store.keyspace, &self.savepoint)
        elif self.writable and kind is not None:
            status = atomic_rollback(self.store.keyspace)
        self.store.unlock()
        self.store._check(status)

    def open(self, bytes key not None):
        """The document of a key, which need not exist. Raises `WrongTypeError` if the key has another type.

        It is valid until the context ends, or until the key is changed in another way.
        """
        cdef JsonDocument document = JsonDocument.__new__(JsonDocument), previous
        cdef int64_t visits, values
        if not self.entered:
            raise LocalProtocolError("the context has not been entered")
        document.open(self.store.keyspace, key)
        document.writable = self.writable
        if self.opened:
            previous = self.opened[len(self.opened) - 1]
            visits, document.bytes_left = previous.steps_spare + previous.steps_left, previous.bytes_left
        else:
            visits, document.bytes_left = VISITS_MAX, READ_BYTES_MAX
        values = <int64_t>head_count(&self.store.keyspace.head, KIND_JSON)
        document.steps_left = min(VISITS_MIN + JSON_STEPS_PER_VALUE * values, visits)
        document.steps_spare = visits - document.steps_left
        self.opened.append(document)
        return document


def read_text(Store store not None, bytes key not None):
    """A key's whole document as JSON text; None if the key does not exist. Raises `WrongTypeError`."""
    with Documents(store) as documents:
        document = documents.open(key)
        root = document.root
        return None if root is None else dump_json(document.value(root))
