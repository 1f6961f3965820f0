"""Reading a key's content and writing it anew; see rewriting.pxd."""

from libc.stdint cimport INT64_MAX, SIZE_MAX, int64_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE, Change, change_check, change_parse
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS
from everwrite.crdt.state cimport Kind, element_live, head_count, head_deadline
from everwrite.crdt.ttl.expired_fields cimport next_visible_field
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.elements cimport put_next_written, put_written
from everwrite.keys.generic cimport op_clear, op_expire_at
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.types.hashes.field_ttls cimport put_field_ttl
from everwrite.types.strings.siblings cimport acts_as_string, op_siblings
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_slice, get_u64, put_slice, put_u64,
    reader_left, reader_of, slice_equal,
)
from everwrite.util.status cimport Status, fault_key, last_fault

cdef enum:
    REWRITE_BYTES = 1 << 18     # a change, and a page of a copy, ends with the element that passes this size


cdef struct Pages:
    # A walk along the elements of a key, which need not stay loaded.
    Walk walk
    Slice key
    bint has_field_ttls
    uint64_t count              # of the key's elements
    uint64_t visited


cdef void content_init(Content* content) noexcept nogil:
    content.kind = Kind.KIND_NONE
    content.expiry_ms = 0
    buffer_init(&content.elements)
    buffer_init(&content.field_expiries)


cdef void content_free(Content* content) noexcept nogil:
    buffer_free(&content.elements)
    buffer_free(&content.field_expiries)


# ---- reading ----


cdef int op_read_content(Store store, Slice key, bint siblings, Content* content) noexcept nogil:
    cdef Pages pages
    cdef int status = _begin_content(store, key, siblings, SIZE_MAX, content)
    if status > 0 and not content.elements.size:
        status = _open_pages(store.keyspace, key, content.kind, &pages)
        status = status or _read_page(store.keyspace, &pages, SIZE_MAX, content)
        walk_free(&pages.walk, store.keyspace.lsm)
    return status if status < 0 else content.kind


cdef int _begin_content(Store store, Slice key, bint siblings, size_t limit, Content* content) noexcept nogil:
    """Load the key and read its kind and TTL, and the elements of a value that is not stored as its elements.

    ERR_TOO_LARGE for a document of more than `limit` bytes.
    """
    cdef int status = store.keyspace.begin(key)
    if status <= 0:
        return status
    content.kind, content.expiry_ms = status, head_deadline(&store.keyspace.head)
    if TRAITS[content.kind].replaced and siblings and head_count(&store.keyspace.head, Kind.KIND_MULTI):
        status = _read_siblings(store.keyspace, key, content)
    elif acts_as_string(store.keyspace, content.kind) or TRAITS[content.kind].whole:
        content.kind = Kind.KIND_STRING if TRAITS[content.kind].replaced else content.kind
        status = (<DataType>DATA_TYPES[content.kind]).read_whole(store.keyspace, key, limit, &content.elements)
    if status == Status.ERR_TOO_LARGE:
        return _too_large_for_a_group(key)
    if status == 0:
        content.kind = Kind.KIND_NONE    # it has just expired
    return status


cdef int _too_large_for_a_group(Slice key) noexcept nogil:
    last_fault().offset = GROUP_BYTES_LIMIT     # as in `delta_end`
    return fault_key(Status.ERR_TOO_LARGE, key)


cdef int _read_siblings(Keyspace keys, Slice key, Content* content) noexcept nogil:
    cdef int i, count = op_siblings(keys, key)
    content.kind = Kind.KIND_MULTI
    for i in range(count):
        if put_slice(&content.elements, empty_slice()) or put_slice(&content.elements, keys.element.dots[i].value):
            return Status.ERR_MEMORY
    return count


cdef int _open_pages(Keyspace keys, Slice key, int kind, Pages* pages) noexcept nogil:
    """Of the loaded key. `walk_free` is due even after an error."""
    cdef int status = keys.walk_elements(kind, &pages.walk)
    pages.walk.now_ms = live_elements_view(kind)
    pages.key, pages.count, pages.visited = key, head_count(&keys.head, kind), 0
    pages.has_field_ttls = TRAITS[kind].expiring and keys.head.field_deadline != 0
    return status


cdef int _read_page(Keyspace keys, Pages* pages, size_t limit, Content* content) noexcept nogil:
    """Append elements until they exceed `limit` bytes. 1: more may follow; 0: that was all; or an error."""
    cdef Slice name
    cdef int status
    while content.elements.size <= limit:
        if pages.has_field_ttls:
            status = _put_next_field(keys, pages, content)
        else:
            status = put_next_written(keys, content.kind, &pages.walk, &name, &content.elements)
        if status <= 0:
            return status
        pages.visited += 1
    return 1


cdef int _put_next_field(Keyspace keys, Pages* pages, Content* content) noexcept nogil:
    """Append the next visible field and its expiry time. 1, 0 at the end, or an error."""
    cdef Slice name
    cdef int64_t until = next_visible_field(
        keys.lsm, pages.key, &pages.walk, keys.field_time(), &name, &keys.their_element
    )
    if until <= 0:
        return <int>until
    if put_u64(&content.field_expiries, 0 if until == INT64_MAX else until):
        return Status.ERR_MEMORY
    return put_written(content.kind, name, &keys.their_element, &content.elements) or 1


# ---- writing ----


cdef int op_add_content(Store store, Slice key, Content* content) noexcept nogil:
    cdef int status = _write_content(store, key, content, False)
    return status if status <= 0 else _write_expiry(store.keyspace, key, content)


cdef int op_create(Store store, Slice key, Content* content) noexcept nogil:
    cdef int status = _write_content(store, key, content, True)
    return status if status <= 0 else _write_expiry(store.keyspace, key, content)


cdef int _write_expiry(Keyspace keys, Slice key, const Content* content) noexcept nogil:
    cdef int status = op_expire_at(keys, key, content.expiry_ms) if content.expiry_ms else 0
    return status if status < 0 else 1


cdef int _write_content(Store store, Slice key, Content* content, bint is_copy) noexcept nogil:
    """As `op_add_content`, without the TTL. `is_copy`: the elements are valid, and the key has none of them."""
    cdef Reader elements = reader_of(buffer_slice(&content.elements))
    cdef Reader expiries = reader_of(buffer_slice(&content.field_expiries))
    cdef int status
    if reader_left(&elements) and TRAITS[content.kind].whole:
        return (<DataType>DATA_TYPES[content.kind]).write_whole(store.keyspace, key, &elements)
    status = store.keyspace.begin(key)
    if status < 0:
        return status
    if not reader_left(&elements) and (store.keyspace.expired or not head_count(&store.keyspace.head, content.kind)):
        return 0
    status = _write_change(store.keyspace, content.kind, &elements, &expiries, is_copy)
    while status >= 0 and reader_left(&elements):
        status = store.keyspace.begin(key)
        if status >= 0:
            status = _write_change(store.keyspace, content.kind, &elements, &expiries, is_copy)
    return status if status < 0 else 1


cdef int _write_change(Keyspace keys, int kind, Reader* elements, Reader* expiries, bint is_copy) noexcept nogil:
    """Write the next elements to the loaded key in one change."""
    cdef Slice name, value
    cdef Reader ahead
    cdef Change change
    cdef int64_t expiry_ms
    cdef int status = delta_begin(keys)
    cdef size_t empty = keys.delta.size
    status = status or put_removals(keys, kind)
    while status >= 0 and reader_left(elements) and keys.delta.size <= REWRITE_BYTES:
        name, value = get_slice(elements), get_slice(elements)
        expiry_ms = <int64_t>get_u64(expiries) if reader_left(expiries) else 0
        status = 0 if is_copy else _has_write(keys, kind, name, value)
        if status == 0:
            status = put_element(keys, kind, name, ELEMENT_WRITE, value, 0, not (is_copy or TRAITS[kind].joined))
            if status >= 0 and TRAITS[kind].expiring and (expiry_ms or keys.head.field_deadline):
                status = put_field_ttl(keys, name, expiry_ms)
        # A change adds one write to an element, and every write of a joined kind counts.
        if TRAITS[kind].joined:
            ahead = elements[0]
            if slice_equal(get_slice(&ahead), name):
                break
    if status < 0 or keys.delta.size == empty:
        return status
    if not is_copy and (change_parse(buffer_slice(&keys.delta), &change) < 0 or change_check(&change) < 0):
        return Status.ERR_DECODE
    return delta_end(keys)


cdef int _has_write(Keyspace keys, int kind, Slice name, Slice value) noexcept nogil:
    """Load an element, and return 1 if it needs no such write: a live one is as new, or newer."""
    cdef int64_t expiry_ms
    cdef size_t i
    cdef int status = keys.load_element(kind, name)
    if status <= 0 or keys.expired or not element_live(&keys.element):
        return min(status, 0)
    if TRAITS[kind].expiring and keys.head.field_deadline:
        expiry_ms = field_deadline(keys.lsm, keys.loaded_key(), name, &keys.element)
        return <int>expiry_ms if expiry_ms < 0 else not 0 < expiry_ms <= keys.field_time()
    if not TRAITS[kind].joined:
        return 1
    for i in range(keys.element.size):
        if slice_equal(keys.element.dots[i].value, value):
            return 1
    return 0


# ---- copying ----


cdef int op_copy(Store store, Slice source, Slice target) noexcept nogil:
    cdef Content content
    cdef int status = op_clear(store.keyspace, target)
    if status < 0:
        return status
    content_init(&content)
    status = _begin_content(store, source, False, GROUP_BYTES_LIMIT, &content)
    if status == Status.ERR_SIBLINGS and store.keyspace.keeps_siblings(target):
        status = _begin_content(store, source, True, GROUP_BYTES_LIMIT, &content)
    if status > 0 and content.elements.size:
        status = _write_content(store, target, &content, True)
    elif status > 0:
        status = _copy_pages(store, source, target, &content)
    if status > 0:
        status = _write_expiry(store.keyspace, target, &content)
    content_free(&content)
    return status


cdef int _copy_pages(Store store, Slice source, Slice target, Content* page) noexcept nogil:
    cdef Pages pages
    cdef int status = _open_pages(store.keyspace, source, page.kind, &pages)
    cdef int more = status or _read_page(store.keyspace, &pages, REWRITE_BYTES, page)
    if more > 0 and <double>page.elements.size * pages.count > <double>GROUP_BYTES_LIMIT * pages.visited:
        # Judging by its first page the key does not fit a group. Find out before a long write is rolled back.
        more = _read_page(store.keyspace, &pages, GROUP_BYTES_LIMIT, page)
        if more > 0:
            more = _too_large_for_a_group(source)
    while more >= 0:
        status = _write_content(store, target, page, True)
        if status < 0 or not more:
            break
        page.elements.size = page.field_expiries.size = 0
        more = _read_page(store.keyspace, &pages, REWRITE_BYTES, page)
    walk_free(&pages.walk, store.keyspace.lsm)
    return min(more, status) if more < 0 or status < 0 else 1
