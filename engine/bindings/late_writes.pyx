"""What a key holds of the writes that a version vector does not cover."""

from everwrite.crdt.clock cimport Vector, vector_covers, vector_free, vector_init, vector_load
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS
from everwrite.crdt.state cimport KIND_BITS, KIND_STRING, Collection, Element, Row, head_find, row_live
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.strings.strings cimport op_get
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_slice, slice_of
from everwrite.util.status cimport Status

from everwrite.bindings.contents import decoded_content
from everwrite.types.json.json_access import Documents
from everwrite.types.json.json_text import dump_json


def written_after(Store store not None, bytes key not None, positions):
    """The (name, value) of each live element of a key that has a write beyond `positions`, a version vector.

    A string is one element with an empty name. Of a JSON document they are the outermost such values, as JSONPath and
    text. Raises ClosedError or StorageError.
    """
    kind, elements = _elements_after(store, key, positions)
    return _late_json(store, key, dict(elements)) if TRAITS[<int>kind].nested and elements else elements


def removed_between(Store before not None, Store after not None, bytes key not None):
    """The elements of a key that only `before` has, as `written_after` lists them; none if its type has changed."""
    (kind, elements), (new_kind, kept) = _elements_after(before, key, {}), _elements_after(after, key, {})
    names = dict(kept)
    removed = tuple([each for each in elements if each[0] not in names]) if new_kind == kind or not kept else ()
    return _late_json(before, key, dict(removed)) if TRAITS[<int>kind].nested and removed else removed


cdef tuple _elements_after(Store store, bytes key, positions):
    cdef Slice name = bytes_slice(key)
    cdef Vector covered
    cdef Buffer content
    cdef int kind, status = Status.OK
    vector_init(&covered)
    buffer_init(&content)
    try:
        vector_load(&covered, dict(positions))
        with nogil:
            store.lock()
            kind = store.keyspace.begin(name)
            if kind == KIND_STRING:
                status = _late_string(store.keyspace, name, &covered, &content)
            elif kind > 0:
                status = _late_elements(store.keyspace, kind, &covered, &content)
            store.unlock()
        store._check(min(kind, status))
        return kind, decoded_content(kind, slice_bytes(buffer_slice(&content)))
    finally:
        vector_free(&covered)
        buffer_free(&content)


cdef tuple _late_json(Store store, bytes key, dict late_names):
    found = []
    with Documents(store) as documents:
        document = documents.open(key)
        pending = [] if (root := document.root) is None else [(b"$", root)]
        while pending:
            path, node = pending.pop()
            if node.name in late_names:
                found.append((path, dump_json(document.value(node))))
            elif node.text is None:
                is_array = node.type == "array"
                pending += reversed([
                    (b"%s[%s]" % (path, dump_json(index if is_array else child.key)), child)
                    for index, child in enumerate(document.children(node))
                ])
    return tuple(found)


cdef int _late_string(Keyspace keys, Slice key, const Vector* covered, Buffer* into) noexcept nogil:
    cdef Slice value
    cdef int status
    cdef bint late = keys.head.has_register and not vector_covers(
        covered, keys.head.dot.origin, keys.head.dot.timestamp
    )
    cdef const Collection* bits = head_find(&keys.head, KIND_BITS)
    late |= bits != NULL and not vector_covers(covered, bits.newest.origin, bits.newest.timestamp)
    if not (late or _has_late_increment(keys.head.rows, keys.head.size, covered)):
        return Status.OK
    status = op_get(keys, key, &value)
    if status > 0 and (put_slice(into, slice_of(NULL, 0)) | put_slice(into, value)) != 0:
        return Status.ERR_MEMORY
    return status


cdef int _late_elements(Keyspace keys, int kind, const Vector* covered, Buffer* into) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = walk_element(&walk, keys.lsm, &keys.their_element)
        if status == Status.OK and _has_late_write(&keys.their_element, kind, covered):
            status = put_written(kind, name, &keys.their_element, into)
    walk_free(&walk, keys.lsm)
    return status


cdef bint _has_late_write(const Element* element, int kind, const Vector* covered) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if (<DataType>DATA_TYPES[kind]).is_trace(element.dots[i].value):
            continue
        if not vector_covers(covered, element.dots[i].dot.origin, element.dots[i].dot.timestamp):
            return True
    return _has_late_increment(element.rows, element.row_count, covered)


cdef bint _has_late_increment(const Row* rows, size_t count, const Vector* covered) noexcept nogil:
    cdef size_t i
    for i in range(count):
        if row_live(&rows[i]) and not vector_covers(covered, rows[i].origin, rows[i].counter):
            return True
    return False
