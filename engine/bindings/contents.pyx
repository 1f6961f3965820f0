"""The content of a key as Python objects. replica/rewriting.pxd describes the native operations."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.bindings.groups cimport run_batch
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, is_paged_kind, is_summary
from everwrite.crdt.state cimport KIND_STRING, head_deadline
from everwrite.crdt.ttl.field_expiry cimport field_deadline as stored_field_deadline
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.collections cimport op_remove_elements
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport put_next_written
from everwrite.keys.generic cimport op_clear, op_delete, op_expire_at, op_persist
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.rewriting cimport Content, content_free, content_init, op_add_content, op_read_content
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.util.arguments cimport bytes_slice, check_bytes, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, get_slice, get_u64, put_bytes, put_slice, put_u64, reader_left, reader_of,
)
from everwrite.util.status cimport Status, check

from operator import itemgetter

from everwrite.errors import ProtocolError
from everwrite.replica.locking import Locked
from everwrite.types.content import NO_CONTENT, KeyContent
from everwrite.types.table import KIND_NAMES, KIND_NUMBERS, TYPE_NAMES

# The kinds that another one can hide, and `reinstate` can show again.
RESTORABLE_KINDS = TYPE_NAMES[1:]
_FIELD_EXPIRY_MS_MAX = (1 << 46) - 1


# ---- reading ----


def decoded_content(int kind, bytes data not None):
    """Natively encoded elements as `KeyContent.elements`."""
    return _decoded_elements(kind, bytes_slice(data))


cdef tuple _decoded_elements(int kind, Slice data):
    cdef Reader r = reader_of(data)
    cdef Slice name, value
    elements = []
    while reader_left(&r):
        name, value = get_slice(&r), get_slice(&r)
        elements.append((<DataType>DATA_TYPES[kind]).decoded(name, value))
    return tuple(elements)


def read_content(Store store not None, bytes key not None, *, bint siblings=False):
    """The `KeyContent` of a key; `NO_CONTENT` if it does not exist.

    With `siblings`, a string that has siblings is a "multi" of all of them, whatever the bucket's policy.
    """
    cdef Slice name = bytes_slice(key)
    cdef Content content
    cdef int kind
    content_init(&content)
    with nogil:
        store.lock()
        kind = op_read_content(store, name, siblings, &content)
        store.unlock()
    try:
        return _key_content(&content) if store._check(kind) else NO_CONTENT
    finally:
        content_free(&content)


def read_page(Store store not None, bytes key not None, bytes after, size_t bytes_max):
    """A `KeyContent` with about `bytes_max` bytes of a collection's elements, and the `after` of the next page.

    `after` is None for the first page, and after the last. Any other key is one page, as `read_content` gives it with
    its siblings. The pages are no snapshot.
    """
    cdef Content page
    content_init(&page)
    with nogil:
        store.lock()
    try:
        page.kind = store._check(store.keyspace.begin(bytes_slice(key)))
        if is_paged_kind(page.kind):
            page.expiry_ms = head_deadline(&store.keyspace.head)
            names, is_last = read_element_page(store.keyspace, after, bytes_max, None, &page)
            return _key_content(&page), None if is_last else names[len(names) - 1]
        found = store._check(op_read_content(store, bytes_slice(key), True, &page))
        return _key_content(&page) if found else NO_CONTENT, None
    finally:
        store.unlock()
        content_free(&page)


cdef object _key_content(Content* content):
    cdef Reader expiries = reader_of(buffer_slice(&content.field_expiries))
    elements, field_expiries = _decoded_elements(content.kind, buffer_slice(&content.elements)), {}
    for field, _ in elements if reader_left(&expiries) else ():
        if expiry_ms := get_u64(&expiries):
            field_expiries[field] = expiry_ms
    return KeyContent(KIND_NAMES[content.kind], elements, field_expiries, content.expiry_ms or None)


cdef tuple read_element_page(Keyspace keys, bytes after, size_t limit, set wanted, Content* page):
    """Read the loaded key's next elements, or only the `wanted` ones among them.

    Returns their names, with expired fields, and whether they are the last.
    """
    cdef Walk walk
    cdef Slice name
    cdef size_t start, size = 0
    cdef int64_t expiry_ms
    names = []
    try:
        check(keys.walk_elements(page.kind, &walk))
        walk.now_ms, walk.beyond_edge = live_elements_view(page.kind), after is not None
        check(put_bytes(&walk.edge, <const uint8_t*>after, len(after)) if after else 0)
        while size <= limit:
            start = page.elements.size
            if not keys.errors.check(put_next_written(keys, page.kind, &walk, &name, &page.elements)):
                return names, True
            if wanted is not None and slice_bytes(name) not in wanted:
                page.elements.size = start
                continue
            names.append(slice_bytes(name))
            size += page.elements.size - start + sizeof(Dot)
            if TRAITS[page.kind].expiring and keys.head.field_deadline and page.elements.size > start:
                expiry_ms = stored_field_deadline(keys.lsm, keys.loaded_key(), name, &keys.their_element)
                keys.errors.check(<int>min(expiry_ms, 0))
                if 0 < expiry_ms <= keys.field_time():
                    page.elements.size = start
                else:
                    check(put_u64(&page.field_expiries, <uint64_t>expiry_ms))
        return names, False
    finally:
        walk_free(&walk, keys.lsm)


def plain_strings(Store store not None, list keys not None, size_t bytes_max):
    """For each key its value if that is all of its content and has at most `bytes_max` bytes; otherwise None."""
    cdef Keyspace space = store.keyspace
    cdef Slice value
    cdef bint plain
    cdef bytes key
    values = []
    with Locked(store.keyspace):
        for key in keys:
            plain = store._check(space.begin(bytes_slice(key))) == KIND_STRING
            plain = plain and not (space.head.collection_count or head_deadline(&space.head))
            plain = plain and store._check(space.show_string(&space.head, &value)) and value.size <= bytes_max
            values.append(slice_bytes(value) if plain else None)
    return values


# ---- writing ----


def add_content(Store store not None, bytes key not None, content):
    """Atomically make a key show the kind of a `KeyContent`, and add the elements that it lacks.

    The key keeps its other elements of that kind, and its TTL unless `content` has one. A bounded counter is
    incremented by the amount. Returns False, and changes nothing, if neither has an element of the kind.
    Raises ProtocolError for content that the kind cannot have.
    """
    return _atomically(store, _add_locked, (store, key, content))


def reinstate(Store store not None, bytes key not None, str kind not None, elements):
    """Make a key show `kind`; see `Database.reinstate`."""
    if kind not in RESTORABLE_KINDS:
        raise ValueError(f"kind is {kind!r}; it must be one of {', '.join(RESTORABLE_KINDS)}")
    try:
        elements = tuple(elements)
        if elements and TRAITS[KIND_NUMBERS[kind]].rights:
            raise ValueError(f"the amounts of a {kind} are those of stores, and can't be written anew")
    except (TypeError, ValueError) as error:
        raise _malformed(kind, error) from None
    return add_content(store, key, KeyContent(kind, elements))


def update_content(Store store not None, bytes key not None, old, new):
    """Atomically turn a key whose `KeyContent` is `old` into `new`, writing only the elements that differ.

    A JSON document is written whole. A bounded counter must keep its minimum, and cannot decrease.
    Raises as `add_content`.
    """
    _atomically(store, _update_locked, (store, key, old, new))


cdef object _atomically(Store store, function, tuple arguments):
    results = []
    run_batch(store, [_collect], [(results, function, arguments)])
    return results[0]


def _collect(list results, function, tuple arguments):
    results.append(function(*arguments))


def _add_locked(Store store, bytes key, content):
    cdef Content native
    cdef int status
    content_init(&native)
    try:
        try:
            _encode_content(content, &native)
        except (TypeError, ValueError, ArithmeticError) as error:
            raise _malformed(content.kind, error) from None
        status = op_add_content(store, bytes_slice(key), &native)
    finally:
        content_free(&native)
    if status == Status.ERR_DECODE:
        raise _malformed(content.kind, "an element is malformed")
    return store._check(status) > 0


def _update_locked(Store store, bytes key, old, new):
    cdef Slice name = bytes_slice(key)
    cdef int kind = KIND_NUMBERS[new.kind]
    if old.kind != new.kind:
        store._check(op_clear(store.keyspace, name) if kind else op_delete(store.keyspace, name))
        old = NO_CONTENT
    added = new._replace(expiry_ms=None)
    if TRAITS[kind].rights and old.elements:
        (minimum, amount), = new.elements
        added = added._replace(elements=[(minimum, str(int(amount) - int(old.elements[0][1])).encode())])
    elif not TRAITS[kind].whole:
        stale = {field for field, _ in set(old.elements).difference(new.elements)}
        stale.update([field for field, _ in old.field_expiries_ms.items() ^ new.field_expiries_ms.items()])
        _remove_named(store, name, kind, sorted(stale))
    if (old.elements, old.field_expiries_ms) != (new.elements, new.field_expiries_ms):
        _add_locked(store, key, added)
    if new.expiry_ms is None:
        store._check(op_persist(store.keyspace, name))
    else:
        store._check(op_expire_at(store.keyspace, name, new.expiry_ms))


cdef int _remove_named(Store store, Slice key, int kind, list names) except -1:
    cdef Slice some[256]
    cdef int64_t removed
    cdef Py_ssize_t start, i, count
    for start in range(0, len(names), 256):
        count = min(256, len(names) - start)
        for i in range(count):
            some[i] = bytes_slice(names[start + i])
        store._check(op_remove_elements(store.keyspace, key, kind, some, count, &removed))
    return 0


cdef object _malformed(kind, cause):
    return ProtocolError(f"the content isn't one of a {kind}; nothing was changed: {cause}")


cdef int _encode_content(content, Content* native) except -1:
    """Raises TypeError, ValueError or ArithmeticError for what the kind cannot have."""
    cdef int kind = KIND_NUMBERS.get(content.kind, 0)
    if not kind:
        raise ValueError("there is no such type")
    native.kind = kind
    native.expiry_ms = 0 if content.expiry_ms is None else max(1, content.expiry_ms)
    elements = [_stored_element(kind, name, value) for name, value in content.elements]
    if TRAITS[kind].joined:
        elements = sorted(dict.fromkeys(elements), key=itemgetter(0))
    else:
        elements = list(dict(elements).items())
    if TRAITS[kind].summary and elements and not is_summary(kind, bytes_slice(elements[0][0])):
        raise ValueError("its summary is missing")
    expiries = content.field_expiries_ms
    if expiries and (not TRAITS[kind].expiring or not expiries.keys() <= dict(elements).keys()):
        raise ValueError("a TTL belongs to no field")
    if expiries and not 0 < min(expiries.values()) <= max(expiries.values()) <= _FIELD_EXPIRY_MS_MAX:
        raise ValueError("the TTL of a field is out of range")
    for name, value in elements:
        check(put_slice(&native.elements, bytes_slice(name)) | put_slice(&native.elements, bytes_slice(value)))
        if expiries:
            check(put_u64(&native.field_expiries, expiries.get(name, 0)))
    return 0


cdef tuple _stored_element(int kind, name, value):
    cdef DataType data_type = <DataType>DATA_TYPES[kind]
    check_bytes(name)
    check_bytes(value)
    if 0 <= data_type.name_bytes < len(name) or not (TRAITS[kind].whole or data_type.name_fits(bytes_slice(name))):
        raise ValueError(f"{name[:40]!r} is no name of an element")
    return data_type.encoded(name, value)
