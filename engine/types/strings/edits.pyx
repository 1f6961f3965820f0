"""Changing parts of a string; see edits.pxd."""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy, memset

from everwrite.crdt.change cimport Patch, put_edit, put_expiry
from everwrite.crdt.state cimport KIND_BITS, MAX_VALUE, head_count, head_deadline
from everwrite.types.strings.bit_writes cimport op_extend_bits, takes_bit_writes
from everwrite.keys.deltas cimport delta_begin, delta_end, put_resets
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.strings.strings cimport load_string, op_set
from everwrite.util.coding cimport Slice, empty_slice, slice_of
from everwrite.util.status cimport Status, fault_key

cdef enum:
    # A smaller string is written whole: that costs little, and no conflict makes a receiver pull it.
    PATCHED_BYTES_MIN = 1024


cdef int op_edit_begin(Keyspace keys, Slice key, Edit* edit) noexcept nogil:
    cdef int found = load_string(keys, key, &edit.value)
    edit.key, edit.deadline_ms, edit.patchable = key, 0, False
    if found <= 0:
        edit.value = empty_slice()
        return found
    edit.deadline_ms = head_deadline(&keys.head)
    edit.patchable = _shows_register(keys, edit.value) and not _may_lose_base(keys)
    return found


cdef inline bint _shows_register(Keyspace keys, Slice shown) noexcept nogil:
    """Whether the value is the loaded register's, and no counter's or sibling's."""
    return (
        keys.head.has_register and not keys.head.tombstone and shown.data == keys.head.value.data
        and not keys.keeps_siblings(keys.loaded_key())
    )


cdef inline bint _may_lose_base(Keyspace keys) noexcept nogil:
    """Whether a takeover could void the register's write, which is ordered, and keep the edit, which is not."""
    return keys.clock.marks_ordered and not keys.clock.ordering and keys.head.dot.timestamp & 1


cdef int op_edit_end(Keyspace keys, const Edit* edit, const Patch* patches, size_t count) noexcept nogil:
    cdef uint64_t size = edit.value.size, written = 0
    cdef size_t i
    cdef int status
    for i in range(count):
        size = max(size, patches[i].offset + patches[i].bytes.size)
        written += patches[i].bytes.size
    if size > MAX_VALUE:
        return fault_key(Status.ERR_TOO_LARGE, edit.key)
    if edit.patchable and size >= PATCHED_BYTES_MIN and written < size // 2:
        status = _write_patches(keys, edit, patches, count)
    else:
        status = _write_whole(keys, edit, patches, count, size)
    return status if status < 0 else <int>size


cdef int _write_patches(Keyspace keys, const Edit* edit, const Patch* patches, size_t count) noexcept nogil:
    cdef int status = delta_begin(keys)
    status = status or put_edit(&keys.delta, keys.head.dot, patches, count)
    status = status or put_resets(keys)
    if status == Status.OK and edit.deadline_ms:
        status = put_expiry(&keys.delta, edit.deadline_ms)
    return delta_end(keys) if status == Status.OK else status


cdef int _write_whole(Keyspace keys, const Edit* edit, const Patch* patches, size_t count, size_t size) noexcept nogil:
    cdef uint8_t* value = <uint8_t*>malloc(size + 1)
    cdef size_t i
    cdef int status
    if value == NULL:
        return Status.ERR_MEMORY
    if edit.value.size:
        memcpy(value, edit.value.data, edit.value.size)
    memset(value + edit.value.size, 0, size - edit.value.size)
    for i in range(count):
        if patches[i].bytes.size:
            memcpy(value + patches[i].offset, patches[i].bytes.data, patches[i].bytes.size)
    cdef bint extends = count == 1 and 0 < edit.value.size <= patches[0].offset
    # An ordered write takes a new basis, which would shield the bit writes that it left from a late SET.
    if extends and head_count(&keys.head, KIND_BITS) and takes_bit_writes(keys) and not keys.yields:
        status = op_extend_bits(keys, slice_of(value, size))
    else:
        status = op_set(keys, edit.key, slice_of(value, size), 0, edit.deadline_ms, NULL, NULL)
    free(value)
    return status
