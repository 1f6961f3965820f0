"""Deduplication of XADD; see stream_idempotence.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.handlers.internal.once_commands cimport ID_BYTES, put_record_key
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.stream_format cimport StreamId, id_equal, stream_id
from everwrite.types.streams.streams cimport EntryWalk, Summary, entries_next, entries_open, op_stream_load
from everwrite.types.strings.strings cimport op_get, op_set
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, get_slice, get_varint, load_u64, reader_of, slice_compare, slice_of, store_u64,
)
from everwrite.util.hashing cimport hash64

cdef enum:
    MESSAGE_KEPT_MS = 100000       # Redis's default
    MESSAGE_RECORD_BYTES = 24      # the entry's ID and its writer


cdef MessageId message_id(Slice producer, Slice name, const Slice* items, size_t count) noexcept nogil:
    cdef MessageId message
    cdef uint64_t seed, total
    cdef size_t half, pair
    for half in range(2):
        seed = hash64(producer, half)
        total = hash64(name, seed)
        for pair in range(0 if name.size else count // 2):
            total += hash64(items[2 * pair + 1], hash64(items[2 * pair], seed))
        store_u64(&message.hash[8 * half], total)
    return message


cdef int _name_message_record(Call* call, const MessageId* message) noexcept nogil:
    call.scratch.size = 0
    return put_record_key(call.scratch, slice_of(&message.hash[0], ID_BYTES), call.args[1], call.partition_bits)


cdef bint _has_fields(Slice body, const Call* call, size_t at) noexcept nogil:
    cdef Reader reader = reader_of(body)
    cdef bint is_equal = get_varint(&reader) == call.count - at
    while is_equal and at < call.count:
        is_equal = slice_compare(get_slice(&reader), call.args[at]) == 0
        at += 1
    return is_equal


cdef int message_lookup(Keyspace keys, Call* call, const MessageId* message, size_t at, StreamId* entry) noexcept nogil:
    cdef Summary summary
    cdef EntryWalk walk
    cdef Slice record
    cdef size_t i
    cdef int status = _name_message_record(call, message) or op_get(keys, buffer_slice(call.scratch), &record)
    if status <= 0 or record.size != MESSAGE_RECORD_BYTES:
        return min(status, 0)
    cdef StreamId added = stream_id(load_u64(record.data), load_u64(record.data + 8))
    cdef uint64_t writer = load_u64(record.data + 16)
    status = op_stream_load(keys, call.args[1], &summary)
    if status <= 0:
        return status
    # A stream that was deleted and created again has other writers. So does one that was rewritten with its entries.
    for i in range(summary.writer_count):
        if summary.writers[i].id == writer:
            break
    else:
        status = entries_open(keys, &walk, added, added, 1, False) or entries_next(keys, &walk)
        status = _has_fields(walk.body, call, at) if status > 0 else status
        walk_free(&walk.walk, keys.lsm)
    if status > 0:
        entry[0] = added
    return status


cdef int message_record(Keyspace keys, Call* call, const MessageId* message, StreamId entry) noexcept nogil:
    cdef Summary summary
    cdef uint8_t record[MESSAGE_RECORD_BYTES]
    cdef uint64_t writer = 0
    cdef size_t i
    cdef int status = op_stream_load(keys, call.args[1], &summary)
    for i in range(summary.writer_count if status > 0 else 0):
        if id_equal(summary.writers[i].last, entry):
            writer = summary.writers[i].id
    store_u64(record, entry.ms)
    store_u64(&record[8], entry.seq)
    store_u64(&record[16], writer)
    status = min(status, 0) or _name_message_record(call, message) or op_set(
        keys, buffer_slice(call.scratch), slice_of(record, MESSAGE_RECORD_BYTES), 0,
        keys.clock.now_ms() + MESSAGE_KEPT_MS, NULL, NULL,
    )
    return min(status, 0)
