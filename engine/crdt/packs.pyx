"""Packed collections; see packs.pxd."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport (
    PACK_HEADER, Element, ElementDot, Pack, element_add_dot, element_clear, element_decode, element_encode,
    stored_timestamp, stored_write,
)
from everwrite.storage.sorted_run cimport RunRecord, run_find, run_read
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_slice, get_varint, load_u64, put_bytes, put_u8, put_u64, put_varint, reader_left,
    reader_of, slice_compare, slice_of, store_u64,
)
from everwrite.util.status cimport Status


cdef int pack_find(Pack* pack, Slice name, RunRecord* record) noexcept nogil:
    cdef size_t before = PACK_HEADER
    if pack.searched > PACK_HEADER and run_read(pack.bytes, pack.searched, record) > 0:
        if slice_compare(record.name, name) <= 0:
            before = pack.searched
    cdef int status = run_find(pack.bytes, &before, name, record)
    pack.searched = <uint32_t>before
    return status


cdef int pack_decode(const uint8_t* header, Slice value, Element* element) noexcept nogil:
    cdef Reader r = reader_of(value)
    cdef uint64_t form = get_varint(&r)
    value = slice_of(r.at, reader_left(&r))
    if form == 0:
        return Status.ERR_DECODE if r.failed else element_decode(element, value)
    cdef ElementDot write = stored_write(load_u64(header), load_u64(header + 8) + form - 1, value)
    element_clear(element)
    if element.capacity == 0:
        return element_add_dot(element, write.dot, value, write.yields)
    element.dots[0], element.size = write, 1
    return Status.OK


cdef bint _uses_base(Slice pack) noexcept nogil:
    cdef RunRecord record
    record.end = PACK_HEADER
    while run_read(pack, record.end, &record) > 0:
        if record.value.size and record.value.data[0]:
            return True
    return False


cdef int pack_encode(Buffer* pack, const Element* element, Buffer* into) noexcept nogil:
    cdef Dot dot = element.dots[0].dot if element.size else Dot(element.rows[0].origin, element.rows[0].counter)
    if element.size:
        dot.timestamp = stored_timestamp(element.dots)
    if pack.size == 0 and (put_u64(pack, dot.origin) or put_u64(pack, dot.timestamp) or put_u8(pack, 0)):
        return Status.ERR_MEMORY
    cdef bint is_write = element.size == 1 and element.row_count == 0
    if is_write and dot.origin != load_u64(pack.data) and not _uses_base(buffer_slice(pack)):
        store_u64(pack.data, dot.origin)
        store_u64(pack.data + 8, dot.timestamp)
    cdef uint64_t form = dot.timestamp - load_u64(pack.data + 8) + 1
    if is_write and dot.origin == load_u64(pack.data) and form:
        return put_varint(into, form) or put_bytes(into, element.dots[0].value.data, element.dots[0].value.size)
    pack.data[PACK_HEADER - 1] |= element.row_count != 0
    return put_u8(into, 0) or element_encode(element, into)
