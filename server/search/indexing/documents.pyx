"""What indexes read from the store: the keys that have changed, pages of keys, and the fields of hashes."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.clock cimport Vector, vector_free, vector_get, vector_merge
from everwrite.crdt.digest cimport DigestKey, head_item
from everwrite.crdt.state cimport KIND_JSON, KIND_MAP, SPACE_USER, Head, head_deadline, show_element
from everwrite.crdt.state cimport Row as OriginRow
from everwrite.documents.whole_documents cimport op_document_get
from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.keys.changes.key_changes cimport KEY_OWN, KeyChange, changed_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport (
    Elements, Keys, elements_close, elements_next, elements_open, key_scan_close, key_scan_next, key_scan_open,
)
from everwrite.replica.store cimport Store
from everwrite.types.hashes.field_ttls cimport load_live_field, op_field_deadline
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, slice_compare

from everwrite.errors import TooLargeError
from everwrite.types.json.json_access import read_text

__all__ = ["LOCAL", "REMOTE", "ChangedKeys", "json_text", "key_page", "load_hashes", "read_hash", "stamp_of"]

cdef enum:
    BACKLOG_BYTES = 32 << 20
    KEYS_PER_PAGE = 256
    RECHECK_MS = 1000
    LOADED_BYTES_PER_STEP = 128 << 10
    LOADED_FIELD_BYTES = 640    # the cost of a field beside its content
    LOADED_BYTES_MAX = 80 << 20
    PREFETCHED_KEYS = 16

# The queue of a change: that of this region, or that of the others.
LOCAL, REMOTE = range(2)


cdef inline bint _has_prefix(Slice key, bytes prefix) noexcept:
    return key.size >= len(prefix) and memcmp(key.data, <const char*>prefix, len(prefix)) == 0


cdef bint _is_under_any(Slice key, list roots) noexcept:
    cdef Py_ssize_t middle, low = 0, high = len(roots)
    while low < high:
        middle = (low + high) // 2
        if slice_compare(bytes_slice(<bytes>roots[middle]), key) <= 0:
            low = middle + 1
        else:
            high = middle
    return low > 0 and _has_prefix(key, <bytes>roots[low - 1])


cdef inline int64_t _version_of(const Head* head) noexcept nogil:
    """A hash of the key's live writes and TTLs, never 0. It is the same after a restart."""
    return <int64_t>(head_item(head, DigestKey(1, 2)).low | 1)


@cython.final
cdef class ChangedKeys:
    """Follows the key changes of `store`. `position` is where the last key from `take` changed in the log.

    `own_changes` is how many keys of the last `take` this node has written itself.
    """

    cdef Keyspace keys
    cdef ChangeCursor cursor
    cdef Vector taken       # `take` has returned the changes of all updates up to these
    cdef readonly uint64_t position
    cdef readonly int own_changes

    def __cinit__(self, Store store not None):
        self.keys = store.keyspace
        self.keys.lock()
        try:
            self.cursor = ChangeCursor(store, durable=False, backlog_bytes=BACKLOG_BYTES)
            self._restart()
        finally:
            self.keys.unlock()

    def __dealloc__(self):
        vector_free(&self.taken)

    cdef void _restart(self) noexcept:
        self.cursor.restart()
        self.position = self.keys.log.wal.end
        self.taken.size = 0     # a rollback lowers the applied vector
        vector_merge(&self.taken, &self.keys.applied)

    @property
    def lags(self):
        """Whether `take` has more to read."""
        return self.cursor.lags()

    def take(self, list roots not None, frozenset foreign_stores not None, int limit):
        """Read up to `limit` changes, of keys under the sorted prefixes `roots`, none of which begins with another.

        Returns pairs of a stored key and its queue, or None if any key may have changed. `foreign_stores`: the store
        ids of other regions.
        """
        cdef const KeyChange* change
        cdef list found = []
        cdef int _
        self.own_changes = 0
        self.keys.lock()
        try:
            if self.cursor.was_reset():
                self._restart()
                return None
            for _ in range(limit):
                if (change := self.cursor.take()) == NULL:
                    break
                if _is_under_any(changed_key(change), roots):
                    self.position = min(change.position + 1, self.keys.log.wal.end)
                    self.own_changes += (change.flags & KEY_OWN) != 0
                    found.append((slice_bytes(changed_key(change)), self._queue_of(change, foreign_stores)))
            if not self.cursor.has_unread():
                vector_merge(&self.taken, &self.keys.applied)   # without memory it stays a lower bound
        finally:
            self.keys.unlock()
        return found

    cdef _queue_of(self, const KeyChange* change, frozenset foreign_stores):
        """Judged by the key's context, since a full state does not tell whose writes it brings."""
        cdef const OriginRow* row
        cdef size_t at
        if change.flags & KEY_OWN or not foreign_stores or self.keys.load(SPACE_USER, changed_key(change)) <= 0:
            return LOCAL
        for at in range(self.keys.head.size):
            row = &self.keys.head.rows[at]
            if row.context > vector_get(&self.taken, row.origin) and row.origin >> 16 in foreign_stores:
                return REMOTE
        return LOCAL

    def is_durable(self, uint64_t position):
        """Whether the log up to a `position` is as durable as the store was opened for."""
        return not self.keys.log.wal.buffered or self.keys.log.wal.durable >= position

    def close(self):
        """Stop following."""
        self.cursor.stop()


def key_page(Store store not None, bytes prefix not None, bytes start not None, bint json):
    """Some stored keys of hashes or of JSON documents from `start` on, with their versions; and the next start.

    That is None at the end.
    """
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
                found.append((slice_bytes(key), _version_of(&scan.head)))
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


cdef inline int _field_of(Keyspace keys, bytes field, Slice* value) noexcept:
    """In the loaded hash: 1, 0 if it is absent, or an error."""
    cdef int status = load_live_field(keys, bytes_slice(field))
    return status if status <= 0 else show_element(&keys.element, keys.text, value)


def read_hash(Store store not None, bytes key not None, list fields not None):
    """The values of these fields (None: absent), and the key's stamp; see `stamp_of`.

    Returns None unless the key is a hash. Raises `TooLargeError`.
    """
    cdef Keyspace keys = store.keyspace
    cdef Slice value, name = bytes_slice(key)
    cdef int64_t version, key_expiry, expiry, field_expiry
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
        version, key_expiry = _version_of(&keys.head), head_deadline(&keys.head)
        expiry = _earlier(key_expiry, field_expiry)
        for field in fields:
            found = _checked(store, _field_of(keys, field, &value))
            size = _loaded(size, value) if found else size
            values.append(slice_bytes(value) if found else None)
            if overdue and _checked(store, op_field_deadline(keys, name, bytes_slice(field), &field_expiry)):
                expiry = _earlier(expiry, field_expiry)
        return values, (version, expiry, expiry != key_expiry)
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
        for key_hash in [keys.prefetch(bytes_slice(key)) for key in stored[:PREFETCHED_KEYS]]:
            keys.prefetch_entry(key_hash)
        for key in stored:
            row = {} if _checked(store, keys.begin(bytes_slice(key))) == KIND_MAP else None
            for at in range(len(fields) if row is not None else 0):
                if _checked(store, _field_of(keys, fields[at], &value)):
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


def stamp_of(Store store not None, bytes key not None, bint json):
    """The stamp of a JSON document or a hash; None if the key is no such document.

    That is its version, the Unix ms at which expiry changes it (0: never), and whether only a field expires then.
    Field TTLs count only in `read_hash`.
    """
    store.lock()
    try:
        if _checked(store, store.keyspace.begin(bytes_slice(key))) != (KIND_JSON if json else KIND_MAP):
            return None
        return _version_of(&store.keyspace.head), head_deadline(&store.keyspace.head), False
    finally:
        store.unlock()
