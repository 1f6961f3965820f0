"""What a key held of one kind, written anew: for kinds that are hidden by another one, or gone."""

from libc.stdint cimport SIZE_MAX, uint8_t

from everwrite.crdt.change cimport ELEMENT_WRITE, Change, change_check, change_parse
from everwrite.crdt.scores cimport SCORE_SIZE, score_of, store_score
from everwrite.crdt.state cimport (
    KIND_BOUNDED, KIND_FLAG, KIND_HYPERLOGLOG, KIND_MAX, KIND_MIN, KIND_MULTI, KIND_SORTED_SET, KIND_STREAM, Element,
    element_live, head_count,
)
from everwrite.crdt.stream_format cimport STREAM_SUMMARY, stream_name_valid
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.elements cimport JOINED_KINDS, kind_content
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, check_bytes, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, reader_left, reader_of, slice_equal,
)
from everwrite.util.status cimport Status

from everwrite.crdt.kinds import KIND_NAMES, KIND_NUMBERS
from everwrite.errors import ProtocolError

# Which can be written anew, or shown again.
RESTORABLE_KINDS = KIND_NAMES[2:]
# How long the names of their elements are, where that is fixed.
_NAME_BYTES = {KIND_MULTI: 0, KIND_FLAG: 0, KIND_MAX: 0, KIND_MIN: 0, KIND_HYPERLOGLOG: 1}


def decoded_content(int kind, bytes data not None):
    """What `kind_content` has made, as `reinstate` takes it: (name, value) of each element, of some kinds
    of each write that is left of it; scores are text."""
    cdef Reader r = reader_of(bytes_slice(data))
    cdef Slice name
    cdef Slice value
    content = []
    while reader_left(&r):
        name = get_slice(&r)
        value = get_slice(&r)
        text = value.data[: value.size] if value.size else b""
        content.append((
            name.data[: name.size] if name.size else b"",
            repr(score_of(value)).encode() if kind == KIND_SORTED_SET else text,
        ))
    return tuple(content)


def held_content(Store store not None, bytes key not None, str kind not None):
    """What a key holds of a kind, as `decoded_content` gives it. TTLs are ignored."""
    cdef Slice name = bytes_slice(key)
    cdef Buffer content
    cdef int status, number = KIND_NUMBERS[kind]
    buffer_init(&content)
    with nogil:
        store.lock()
        status = store.keyspace.begin(name)
        if status >= 0:
            status = kind_content(store.keyspace, number, SIZE_MAX, &content)
        store.unlock()
    try:
        store._check(status)
        return decoded_content(number, slice_bytes(buffer_slice(&content)))
    finally:
        buffer_free(&content)


cdef bytes _stored(int kind, name, value):
    """The value of an element as the store has it. Raises TypeError or ValueError for what the kind can't have."""
    cdef uint8_t score[SCORE_SIZE]
    cdef double number
    check_bytes(name)
    check_bytes(value)
    if kind == KIND_BOUNDED:
        raise ValueError("the amounts of a bounded counter are those of stores, and can't be written anew")
    if len(name) != _NAME_BYTES.get(kind, len(name)) or (
        kind == KIND_STREAM and not stream_name_valid(bytes_slice(name))
    ):
        raise ValueError(f"{name[:40]!r} is no name of an element")
    if kind != KIND_SORTED_SET:
        return value
    number = float(value)
    if number != number:
        raise ValueError("a score must be a number")
    store_score(score, number)
    return <bytes>score[:SCORE_SIZE]


def reinstate(Store store not None, bytes key not None, str kind not None, content):
    """Have a key show `kind`; see `Database.reinstate`."""
    cdef Slice name = bytes_slice(key)
    cdef int number
    cdef int status
    if kind not in RESTORABLE_KINDS:
        raise ValueError(f"kind is {kind!r}; it must be one of {', '.join(RESTORABLE_KINDS)}")
    number = KIND_NUMBERS[kind]
    try:
        elements = list(dict.fromkeys((element, _stored(number, element, value)) for element, value in content))
        if number == KIND_STREAM and elements and bytes([STREAM_SUMMARY]) not in dict(elements):
            raise ValueError("its summary is missing")
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"the content isn't one of a {kind}; nothing was changed: {error}") from None
    with nogil:
        store.lock()
    try:
        if 1 << number & JOINED_KINDS and elements:
            # A change adds one write to an element, and here each of them counts.
            for element in elements:
                status = _reinstate(store, name, number, [element])
                if status < 0:
                    break
        else:
            status = _reinstate(store, name, number, elements)
        if status == Status.ERR_DECODE:
            raise ProtocolError(f"the content isn't one of a {kind}; nothing was changed")
    except BaseException:
        store.unlock()
        raise
    # Within a command's atomic group, this leaves the fsync to the end of the round.
    store.committer.checked_release(status)
    return status > 0


cdef int _reinstate(Store store, Slice key, int kind, list elements) except? -1:
    """1, 0 when there is nothing of the kind, or an error."""
    cdef Change change
    cdef Slice name
    cdef Slice written
    cdef size_t begun
    cdef bint joined = (1 << kind & JOINED_KINDS) != 0
    cdef int status = store.keyspace.begin(key)
    if status < 0:
        return status
    if not elements and (store.keyspace.expired or not head_count(&store.keyspace.head, kind)):
        return 0
    status = delta_begin(store.keyspace)
    begun = store.keyspace.delta.size
    if status == Status.OK:
        status = put_removals(store.keyspace, kind)
    for element, value in elements:
        if status < 0:
            return status
        name, written = bytes_slice(element), bytes_slice(value)
        status = store.keyspace.load_element(kind, name)
        # What the key still has is as new, or newer.
        if status >= 0 and (store.keyspace.expired or not _has(&store.keyspace.element, written, joined)):
            status = put_element(store.keyspace, kind, name, ELEMENT_WRITE, written, 0, not joined)
    if status >= 0 and store.keyspace.delta.size > begun:
        status = change_parse(buffer_slice(&store.keyspace.delta), &change)
        if status >= 0:
            status = change_check(&change)
        if status >= 0:
            status = delta_end(store.keyspace)
    return status if status < 0 else 1


cdef bint _has(const Element* element, Slice value, bint joined) noexcept:
    """Whether an element needs no such write; of `joined` kinds it needs each that it hasn't."""
    cdef size_t i
    if not joined:
        return element_live(element)
    for i in range(element.size):
        if slice_equal(element.dots[i].value, value):
            return True
    return False
