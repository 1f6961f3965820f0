"""What indexes read from the store: the keys that have changed, pages of keys, and the fields of hashes."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.state cimport KIND_JSON, KIND_MAP, head_deadline
from everwrite.documents.whole_documents cimport op_document_get
from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.keys.collections cimport op_map_get
from everwrite.types.hashes.field_ttls cimport op_field_deadline
from everwrite.keys.changes.key_changes cimport KeyChange, changed_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport (
    Elements, Keys, elements_close, elements_next, elements_open, key_scan_close, key_scan_next, key_scan_open,
)
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice

from everwrite.bindings.json_access import read_text
from everwrite.errors import TooLargeError

__all__ = ["ChangedKeys", "json_expiry", "json_text", "key_page", "load_hashes", "read_hash"]

cdef enum:
    BACKLOG_BYTES = 32 << 20
    CHANGES_PER_STEP = 1024
    KEYS_PER_PAGE = 256
    RECHECK_MS = 1000
    LOADED_BYTES_PER_STEP = 128 << 10
    LOADED_FIELD_BYTES = 640    # the cost of a field beside its content
    LOADED_BYTES_MAX = 80 << 20


cdef inline bint _has_prefix(Slice key, bytes prefix) noexcept:
    return key.size >= len(prefix) and memcmp(key.data, <const char*>prefix, len(prefix)) == 0


@cython.final
cdef class ChangedKeys:
    """Follows the key changes of `store`. `position` is where the last key from `take` changed in the log."""

    cdef Keyspace keys
    cdef ChangeCursor cursor
    cdef readonly uint64_t position

    def __cinit__(self, Store store not None):
        self.keys = store.keyspace
        self.cursor = ChangeCursor(store, durable=False, backlog_bytes=BACKLOG_BYTES)
        self.position = self.keys.log.wal.end

    @property
    def lags(self):
        """Whether `take` has more to read."""
        return self.cursor.lags()

    def take(self, tuple prefixes not None):
        """Of the next changes, the stored keys by each prefix that they have. None: any key may have changed."""
        cdef const KeyChange* change
        cdef dict found = {}
        cdef int _
        self.keys.lock()
        try:
            if self.cursor.was_reset():
                self.cursor.restart()
                self.position = self.keys.log.wal.end
                return None
            for _ in range(CHANGES_PER_STEP // (1 + len(prefixes) // 64) + 1):
                if (change := self.cursor.take()) == NULL:
                    break
                for prefix in prefixes:
                    if _has_prefix(changed_key(change), prefix):
                        found.setdefault(prefix, []).append(slice_bytes(changed_key(change)))
                        self.position = min(change.position + 1, self.keys.log.wal.end)
        finally:
            self.keys.unlock()
        return found

    def is_durable(self, uint64_t position):
        """Whether the log up to a `position` is as durable as the store was opened for."""
        return not self.keys.log.wal.buffered or self.keys.log.wal.durable >= position

    def close(self):
        """Stop following."""
        self.cursor.stop()


def key_page(Store store not None, bytes prefix not None, bytes start not None, bint json):
    """Some stored keys of hashes, or of JSON documents, from `start` on; and the next start, or None at the end."""
    cdef Slice key
    cdef int kind = 0, status
    cdef list found = []
    store.lock()
    cdef Keys* scan = key_scan_open(store.keyspace, bytes_slice(start))
    try:
        if scan == NULL:
            raise MemoryError("out of memory")
        scan.looks_max = KEYS_PER_PAGE
        while (status := key_scan_next(store.keyspace, scan, &key, &kind)) > 0 and _has_prefix(key, prefix):
            if status == 1 and kind == (KIND_JSON if json else KIND_MAP):
                found.append(slice_bytes(key))
            if scan.looked >= KEYS_PER_PAGE:
                return found, slice_bytes(key) + b"\0"
    finally:
        key_scan_close(store.keyspace, scan)
        store.unlock()
    store._check(status)
    return found, None


cdef inline int64_t _earlier(int64_t one, int64_t other) noexcept nogil:
    return min(one, other) if one and other else one or other


cdef inline int _checked(Store store, int status) except -1:
    if status < 0:
        store._check(status)
    return status


def read_hash(Store store not None, bytes key not None, list fields not None):
    """The values of these fields (None: absent), and the Unix ms at which expiry may change them (0: never).

    Returns None unless the key is a hash. Raises `TooLargeError`.
    """
    cdef Keyspace keys = store.keyspace
    cdef Slice value, name = bytes_slice(key)
    cdef int64_t expiry, field_expiry
    cdef Py_ssize_t size = 0
    cdef bint overdue
    cdef list values = []
    store.lock()
    try:
        if _checked(store, keys.begin(name)) != KIND_MAP:
            return None
        # Until an expired field is removed, the head does not tell when the next one expires.
        overdue = keys.head.field_deadline != 0 and keys.head.field_deadline <= keys.field_time()
        field_expiry = keys.field_time() + RECHECK_MS if overdue else keys.head.field_deadline
        expiry = _earlier(head_deadline(&keys.head), field_expiry)
        for field in fields:
            found = _checked(store, op_map_get(keys, name, bytes_slice(field), &value))
            size = _loaded(size, value) if found else size
            values.append(slice_bytes(value) if found else None)
            if overdue and _checked(store, op_field_deadline(keys, name, bytes_slice(field), &field_expiry)):
                expiry = _earlier(expiry, field_expiry)
        return values, expiry
    finally:
        store.unlock()


cdef inline Py_ssize_t _loaded(Py_ssize_t size, Slice value) except -1:
    if (size := size + LOADED_FIELD_BYTES + value.size) > LOADED_BYTES_MAX:
        raise TooLargeError("the fields of a hash are too many or too large to load: name fewer fields")
    return size


def load_hashes(Store store not None, list stored not None, list fields not None, list names not None, bint whole):
    """For the first of some keys, at least one: these `fields` under their `names`, and with `whole` all others.

    A key that is no hash gives None. Raises `TooLargeError`.
    """
    cdef Keyspace keys = store.keyspace
    cdef Elements* walk = NULL
    cdef Slice name, value
    cdef Py_ssize_t at, size = 0
    cdef list rows = []
    cdef dict row
    store.lock()
    try:
        for key in stored:
            row = {} if _checked(store, keys.begin(bytes_slice(key))) == KIND_MAP else None
            for at in range(len(fields) if row is not None else 0):
                if _checked(store, op_map_get(keys, bytes_slice(key), bytes_slice(fields[at]), &value)):
                    size = _loaded(size, value)
                    row[names[at]] = slice_bytes(value)
            if whole and row is not None and _checked(store, elements_open(keys, bytes_slice(key), KIND_MAP, &walk)):
                while _checked(store, elements_next(keys, walk, &name, &value)):
                    size = _loaded(size + name.size, value)
                    row[slice_bytes(name)] = slice_bytes(value)
                elements_close(keys, walk)
                walk = NULL
            rows.append(row)
            if (size := size + 64 * len(fields)) >= LOADED_BYTES_PER_STEP:
                break
        return rows
    finally:
        elements_close(keys, walk)
        store.unlock()


def json_text(Store store not None, bytes key not None):
    """As `read_text`, but natively for most documents."""
    cdef Buffer text
    buffer_init(&text)
    store.lock()
    try:
        if op_document_get(store.keyspace, bytes_slice(key), &text) == 1:
            return slice_bytes(buffer_slice(&text))
        return read_text(store, key)
    finally:
        store.unlock()
        buffer_free(&text)


def json_expiry(Store store not None, bytes key not None):
    """The Unix ms at which a JSON document expires (0: never); None if the key is no such document."""
    store.lock()
    try:
        if _checked(store, store.keyspace.begin(bytes_slice(key))) != KIND_JSON:
            return None
        return head_deadline(&store.keyspace.head)
    finally:
        store.unlock()
