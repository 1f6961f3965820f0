"""Recognizing counters that issue ids; see id_counters.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.server.commands.resp.replies cimport is_word
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.hashing cimport hash64

cdef enum:
    ID_STREAK = 3
    ID_USED_WITHIN = 2000 << 16     # two seconds, as a difference of timestamps
    ID_NAME_BYTES_MAX = 128
    ID_ANY_STEM = 1


cdef inline bint _is_name_letter(uint8_t byte) noexcept nogil:
    return c'a' <= byte | 0x20 <= c'z'


cdef bint _is_sequence_word(Slice word) noexcept nogil:
    return is_word(word, b"IDS") or is_word(word, b"SEQ") or is_word(word, b"SEQUENCE") or is_word(word, b"NEXTID")


cdef int _streak_by_name(Slice name) noexcept nogil:
    """A full one for `seq:order`, `user_id` and `nextOrderId`. `order:id` needs one use: `id` is also a country."""
    cdef size_t end = 0, start = name.size
    cdef Slice last
    while end < name.size and _is_name_letter(name.data[end]):
        end += 1
    while start and _is_name_letter(name.data[start - 1]):
        start -= 1
    last = slice_of(name.data + start, name.size - start)
    if last.size > 6 and is_word(slice_of(last.data, 4), b"NEXT"):
        return ID_STREAK * is_word(slice_of(last.data + last.size - 2, 2), b"ID")
    if start and c'0' <= name.data[start - 1] <= c'9':
        last.size = 0   # the end of a random token
    if _is_sequence_word(last) or _is_sequence_word(slice_of(name.data, end)):
        return ID_STREAK
    return ID_STREAK - (start == 0 or name.data[start - 1] != c'_') if is_word(last, b"ID") else 0


cdef bint note_increment(
    IdCounters* counters, uint64_t cell, Slice name, uint64_t result, uint64_t timestamp
) noexcept nogil:
    cdef IdCounter* counter = &counters.by_cell[cell % ID_COUNTERS]
    if counter.cell != cell:
        counter[0] = IdCounter(cell, 0, 0, 0, ID_ANY_STEM, _streak_by_name(name))
    elif counter.streak < ID_STREAK and (counter.used != counter.result or result <= counter.result):
        counter.streak = 0
    if counter.streak < ID_STREAK:
        counter.result = result
        counter.timestamp = counters.newest = timestamp
        counters.by_result[result % ID_COUNTERS] = counter
    return counter.streak >= ID_STREAK


cdef const IdCounter* note_written_name(IdCounters* counters, Slice key, uint64_t timestamp) noexcept nogil:
    cdef size_t at = 0, start, size = min(key.size, <size_t>ID_NAME_BYTES_MAX)
    cdef uint64_t number, stem
    cdef IdCounter* counter
    if timestamp > counters.newest + ID_USED_WITHIN:
        return NULL
    while at < size:
        start, number = at, 0
        while at < size and c'0' <= key.data[at] <= c'9':
            number = 10 * number + key.data[at] - c'0'
            at += 1
        counter = counters.by_result[number % ID_COUNTERS] if at > start else NULL
        at += 1
        if counter == NULL or counter.result != number or counter.used == number:
            continue
        if timestamp <= counter.timestamp + ID_USED_WITHIN:
            stem = hash64(slice_of(key.data, start), 0)
            counter.streak = counter.streak + 1 if counter.stem == stem or counter.stem == ID_ANY_STEM else 1
            counter.used, counter.stem = number, stem
            return counter if counter.streak >= ID_STREAK else NULL
    return NULL
