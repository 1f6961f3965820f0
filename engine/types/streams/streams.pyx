"""Streams; see streams.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport KIND_STREAM, MAX_VALUE, element_clear, element_key, head_count
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport walk_free, walk_next
from everwrite.types.streams.stream_format cimport (
    ENTRY_NAME_BYTES, STREAM_ID_BYTES, STREAM_SUMMARY, StreamId, id_equal, id_higher, id_less, id_max, load_id,
    store_entry_name, stream_id,
)
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_u64, get_varint, load_u64_big,
    put_bytes, put_slice, put_u64, put_varint, reader_left, reader_of, slice_of, store_u64,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, fault_corrupt, fault_key

cdef enum:
    SEQUENCE_STRIDE = 1000000  # with several regions, a generated sequence part is the region's tag modulo this
    WRITERS_KEPT = 16          # from this many writers or dots on, the summary is consolidated
    GAP_ENTRIES = 1024         # a writer records a gap when others added this many since its last entry
    CHANGE_BYTES = 1 << 20     # a larger trim is split into several changes
    GROUP_ENTRIES_MAX = 100000  # a longer trim takes several steps, since replicas stall while they apply a group

cdef uint64_t NEGATIVE_TOTALS = <uint64_t>3 << 62  # a total from here up has wrapped below zero
cdef uint8_t summary_tag = STREAM_SUMMARY


cdef inline Slice _summary_name() noexcept nogil:
    return slice_of(&summary_tag, 1)


cdef int _damaged() noexcept nogil:
    return fault_corrupt(b"key state", 0, b"an element of a stream cannot be decoded")


cdef inline void _prefetch(Keyspace keys, Slice name) noexcept nogil:
    """Start the cache misses of an entry's lookup, which the merge of the change will make."""
    if element_key(&keys.element_key, keys.loaded_key(), KIND_STREAM, name) == 0:
        keys.lsm.prefetch(buffer_slice(&keys.element_key))


# ---- the summary ----


cdef inline StreamId _get_id(Reader* r) noexcept nogil:
    cdef uint64_t ms = get_varint(r)
    return stream_id(ms, get_varint(r))


cdef inline int _put_id(Buffer* into, StreamId value) noexcept nogil:
    cdef int failed = put_varint(into, value.ms)
    return failed | put_varint(into, value.seq)


cdef int _append_writer(Keyspace keys, Summary* summary, const Writer* writer) noexcept nogil:
    keys.stream_record.size = summary.writer_count * sizeof(Writer)
    if put_bytes(&keys.stream_record, writer, sizeof(Writer)) < 0:
        return Status.ERR_MEMORY
    summary.writers = <Writer*>keys.stream_record.data
    summary.writer_count += 1
    return Status.OK


cdef int _merge_writer(Keyspace keys, Summary* summary, const Writer* writer) noexcept nogil:
    cdef Writer* known
    cdef size_t i
    for i in range(summary.writer_count):
        known = &summary.writers[i]
        if known.id == writer.id:
            if writer.added > known.added or (writer.added == known.added and writer.own):
                known[0] = writer[0]
            return Status.OK
    return _append_writer(keys, summary, writer)


cdef int _merge_record(Keyspace keys, Summary* summary, Slice record, bint own) noexcept nogil:
    """Merge the value of one dot of the summary. Every field is a maximum, so the order does not matter."""
    cdef Reader r = reader_of(record)
    cdef StreamId last = _get_id(&r)
    cdef StreamId max_deleted = _get_id(&r)
    cdef uint64_t version = get_varint(&r)
    cdef uint64_t offset = get_varint(&r)
    cdef Writer writer
    if id_less(summary.last, last):
        summary.last = last
    if id_less(summary.max_deleted, max_deleted):
        summary.max_deleted = max_deleted
    if version > summary.offset_version or (version == summary.offset_version and offset > summary.offset):
        summary.offset_version = version
        summary.offset = offset
    while reader_left(&r) and not r.failed:
        writer.id = get_u64(&r)
        writer.origin = get_u64(&r)
        writer.added = get_varint(&r)
        writer.stream_added = get_varint(&r)
        writer.first = _get_id(&r)
        writer.last = _get_id(&r)
        writer.gap_start = _get_id(&r)
        writer.gap_end = _get_id(&r)
        writer.own = own
        if _merge_writer(keys, summary, &writer) < 0:
            return Status.ERR_MEMORY
    return _damaged() if r.failed else Status.OK


cdef int _encode_record(const Summary* summary, Buffer* into) noexcept nogil:
    cdef const Writer* writer
    cdef size_t i
    into.size = 0
    cdef int failed = _put_id(into, summary.last)
    failed |= _put_id(into, summary.max_deleted)
    failed |= put_varint(into, summary.offset_version)
    failed |= put_varint(into, summary.offset)
    for i in range(summary.writer_count):
        writer = &summary.writers[i]
        if writer.own or summary.consolidate:
            failed |= put_u64(into, writer.id) | put_u64(into, writer.origin)
            failed |= put_varint(into, writer.added) | put_varint(into, writer.stream_added)
            failed |= _put_id(into, writer.first) | _put_id(into, writer.last)
            failed |= _put_id(into, writer.gap_start) | _put_id(into, writer.gap_end)
    return failed


cdef int op_stream_load(Keyspace keys, Slice key, Summary* summary) noexcept nogil:
    cdef int status = keys.begin_as(key, KIND_STREAM)
    cdef size_t i
    memset(summary, 0, sizeof(Summary))
    if status <= 0:
        return status
    status = keys.load_element(KIND_STREAM, _summary_name())
    if status < 0:
        return status
    summary.length = head_count(&keys.head, KIND_STREAM) - status
    summary.consolidate = keys.element.size > WRITERS_KEPT
    for i in range(keys.element.size):
        status = _merge_record(
            keys, summary, keys.element.dots[i].value, keys.element.dots[i].dot.origin == keys.own_origin
        )
        if status < 0:
            return status
    summary.added = summary.offset
    for i in range(summary.writer_count):
        summary.added += summary.writers[i].added
    # XSETID's offset can outlive the writers that it was set against, when a concurrent delete removes them.
    if summary.added < summary.length or summary.added >= NEGATIVE_TOTALS:
        summary.offset += summary.length - summary.added
        summary.offset_version += 1
        summary.added = summary.length
    return 1


cdef int _put_summary(Keyspace keys, const Summary* summary, bint loaded) noexcept nogil:
    """The first parts of a change. `loaded`: `keys.element` is still the summary's.

    An origin replaces only its own dots, so a change carries one writer's record however many writers there are.
    """
    cdef size_t kept = 0
    cdef size_t i
    cdef int status = put_removals(keys, KIND_STREAM)
    if keys.absent:
        element_clear(&keys.element)
    elif status >= 0 and (not loaded or keys.head.collection_count > 1):
        status = keys.load_element(KIND_STREAM, _summary_name())
    if status >= 0:
        status = _encode_record(summary, &keys.encoded)
    if status < 0:
        return status
    for i in range(keys.element.size):
        if summary.consolidate or keys.element.dots[i].dot.origin == keys.own_origin:
            keys.element.dots[kept] = keys.element.dots[i]
            kept += 1
    keys.element.size = kept
    return put_element(keys, KIND_STREAM, _summary_name(), ELEMENT_WRITE, buffer_slice(&keys.encoded), 0, True)


cdef int stream_delta_begin(Keyspace keys, Summary* summary) noexcept nogil:
    cdef int status = delta_begin(keys)
    return status if status < 0 else _put_summary(keys, summary, False)


# ---- reading entries ----


cdef int entries_open(
    Keyspace keys, EntryWalk* walk, StreamId low, StreamId high, uint64_t count, bint reverse
) noexcept nogil:
    cdef uint8_t name[ENTRY_NAME_BYTES]
    cdef int status = keys.walk_elements(KIND_STREAM, &walk.walk)
    store_entry_name(name, high if reverse else low, UINT64_MAX if reverse else 0)
    walk.walk.reverse = reverse
    walk.stop = low if reverse else high
    walk.left = count
    walk.id = stream_id(0, 0)
    return status | put_bytes(&walk.walk.prefix, name, 1) | put_bytes(&walk.walk.edge, name, ENTRY_NAME_BYTES)


cdef int entries_next(Keyspace keys, EntryWalk* walk) noexcept nogil:
    cdef Slice rest
    cdef StreamId found
    cdef int status = walk_next(&walk.walk, keys.lsm, &rest)
    if status <= 0:
        return status
    if rest.size != ENTRY_NAME_BYTES - 1:
        return _damaged()
    found = load_id(rest.data)
    if id_less(found, walk.stop) if walk.walk.reverse else id_less(walk.stop, found):
        return 0
    if walk.left == 0 and not id_equal(found, walk.id):
        return 0
    if walk_element(&walk.walk, keys.lsm, &keys.element) < 0 or keys.element.size == 0:
        return _damaged()
    walk.id = found
    walk.writer = load_u64_big(rest.data + STREAM_ID_BYTES)
    walk.name = slice_of(rest.data - 1, ENTRY_NAME_BYTES)
    walk.body = keys.element.dots[keys.element.size - 1].value
    return 1


# ---- adding ----


cdef bint _next_sequence(uint64_t after, uint64_t tag, uint64_t* sequence) noexcept nogil:
    """The region's first sequence part above `after`; False if there is none."""
    cdef uint64_t step = 1
    if tag:
        step += (tag + SEQUENCE_STRIDE - 1 - after % SEQUENCE_STRIDE) % SEQUENCE_STRIDE
    sequence[0] = after + step
    return sequence[0] > after


cdef int _choose_id(Keyspace keys, StreamId last, int mode, StreamId* entry) noexcept nogil:
    if id_equal(last, id_max()):
        return AddOutcome.ADD_IDS_EXHAUSTED
    if mode == IdMode.ID_GENERATE:
        entry.ms = max(<uint64_t>keys.clock.now_ms(), last.ms)
    if mode != IdMode.ID_EXPLICIT:
        entry.seq = keys.stream_id_tag
        if entry.ms == last.ms and not _next_sequence(last.seq, keys.stream_id_tag, &entry.seq):
            if mode == IdMode.ID_GENERATE_SEQUENCE:
                return AddOutcome.ADD_ID_TOO_SMALL
            if last.ms == UINT64_MAX:
                return AddOutcome.ADD_IDS_EXHAUSTED
            entry[0] = stream_id(last.ms + 1, keys.stream_id_tag)
    return AddOutcome.ADD_DONE if id_less(last, entry[0]) else AddOutcome.ADD_ID_TOO_SMALL


cdef int _retire_writers(Keyspace keys, Summary* summary) noexcept nogil:
    """Fold the writers whose entries have all been trimmed into the offset."""
    cdef EntryWalk walk
    cdef size_t kept = 0
    cdef size_t i
    cdef int found = entries_open(keys, &walk, stream_id(0, 0), id_max(), 1, False)
    if found >= 0:
        found = entries_next(keys, &walk)
    walk_free(&walk.walk, keys.lsm)
    if found < 0:
        return found
    for i in range(summary.writer_count):
        if found and not id_less(summary.writers[i].last, walk.id):
            summary.writers[kept] = summary.writers[i]
            kept += 1
        else:
            summary.offset += summary.writers[i].added
    if kept < summary.writer_count:
        summary.writer_count = kept
        summary.offset_version += 1
        summary.consolidate = True
    return keys.load_element(KIND_STREAM, _summary_name())


cdef int _find_writer(Keyspace keys, Summary* summary, StreamId entry, Writer** found) noexcept nogil:
    """This origin's writer that `entry` can continue, or a new one named after the change that has begun."""
    cdef uint8_t dot[16]
    cdef Writer writer
    cdef int status = Status.OK
    cdef size_t i
    for i in range(summary.writer_count):
        found[0] = &summary.writers[i]
        if found[0].origin == keys.own_origin and id_less(found[0].last, entry):
            return Status.OK
    if summary.writer_count >= WRITERS_KEPT:
        status = _retire_writers(keys, summary)
    store_u64(dot, keys.own_origin)
    store_u64(dot + 8, keys.clock.last)
    memset(&writer, 0, sizeof(Writer))
    writer.id = hash64(slice_of(dot, sizeof(dot)), 0)
    writer.origin = keys.own_origin
    writer.first = entry
    writer.stream_added = summary.added
    if status < 0 or _append_writer(keys, summary, &writer) < 0:
        return status if status < 0 else Status.ERR_MEMORY
    found[0] = &summary.writers[summary.writer_count - 1]
    return Status.OK


cdef int _put_entry(Keyspace keys, Slice name, const Slice* items, size_t count) noexcept nogil:
    cdef size_t i
    keys.encoded.size = 0
    cdef int failed = put_varint(&keys.encoded, count)
    for i in range(count):
        failed |= put_slice(&keys.encoded, items[i])
    if failed:
        return Status.ERR_MEMORY
    if keys.encoded.size > MAX_VALUE:
        return fault_key(Status.ERR_TOO_LARGE, keys.loaded_key())
    return put_element(keys, KIND_STREAM, name, ELEMENT_WRITE, buffer_slice(&keys.encoded), 0, False)


cdef int op_stream_add(
    Keyspace keys, Slice key, StreamId* entry, int mode, const Slice* items, size_t count, bint create,
    const Trim* trim,
) noexcept nogil:
    cdef Summary summary
    cdef Writer* writer = NULL
    cdef uint8_t name[ENTRY_NAME_BYTES]
    cdef int64_t removed
    cdef int status = op_stream_load(keys, key, &summary)
    if status < 0 or (status == 0 and not create):
        return status
    status = _choose_id(keys, summary.last, mode, entry)
    if status != AddOutcome.ADD_DONE:
        return status
    status = delta_begin(keys)
    if status >= 0:
        status = _find_writer(keys, &summary, entry[0], &writer)
    if status < 0:
        return status
    store_entry_name(name, entry[0], writer.id)
    _prefetch(keys, slice_of(name, ENTRY_NAME_BYTES))
    if summary.added - writer.stream_added >= GAP_ENTRIES:
        writer.gap_start = writer.last
        writer.gap_end = entry[0]
    writer.added += 1
    writer.stream_added = summary.added + 1
    writer.own = True
    writer.last = summary.last = entry[0]
    status = _put_summary(keys, &summary, True)
    if status >= 0:
        status = _put_entry(keys, slice_of(name, ENTRY_NAME_BYTES), items, count)
    if status >= 0:
        status = delta_end(keys)
    if status >= 0 and (
        trim.rule == TrimRule.TRIM_MIN_ID
        or (trim.rule == TrimRule.TRIM_MAX_LENGTH and _excess(trim, summary.length + 1))
    ):
        status = op_stream_trim(keys, key, trim, &removed)
    return status if status < 0 else AddOutcome.ADD_DONE


# ---- trimming ----


cdef uint64_t _removable(const Trim* trim, uint64_t eligible, uint64_t length) noexcept nogil:
    """How many of the `eligible` oldest entries a trim removes."""
    if trim.limit and eligible > trim.limit:
        eligible = trim.limit
    return eligible - eligible % TRIM_BLOCK if trim.approximate and eligible < length else eligible


cdef uint64_t _excess(const Trim* trim, uint64_t length) noexcept nogil:
    return _removable(trim, length - trim.max_length, length) if length > trim.max_length else 0


cdef int _count_below(Keyspace keys, const Trim* trim, uint64_t* count) noexcept nogil:
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), trim.min_id, UINT64_MAX, False)
    count[0] = 0
    while status >= 0 and (trim.limit == 0 or count[0] < trim.limit):
        status = entries_next(keys, &walk)
        if status <= 0 or id_equal(walk.id, trim.min_id):
            break
        count[0] += 1
    walk_free(&walk.walk, keys.lsm)
    return status


cdef int _remove_oldest(Keyspace keys, uint64_t wanted, int64_t* removed) noexcept nogil:
    """One change that removes the loaded stream's oldest entries, until `removed` is `wanted` or the change is full."""
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), id_max(), UINT64_MAX, False)
    if status >= 0:
        status = delta_begin(keys)
    if status >= 0:
        status = put_removals(keys, KIND_STREAM)
    while status >= 0 and <uint64_t>removed[0] < wanted:
        status = entries_next(keys, &walk) or _damaged()
        if status > 0:
            _prefetch(keys, walk.name)
            status = put_element(keys, KIND_STREAM, walk.name, 0, empty_slice(), 0, True)
            removed[0] += 1
        if keys.delta.size > CHANGE_BYTES:
            break
    walk_free(&walk.walk, keys.lsm)
    return status if status < 0 else delta_end(keys)


cdef int op_stream_trim(Keyspace keys, Slice key, const Trim* trim, int64_t* removed) noexcept nogil:
    cdef Summary summary
    cdef uint64_t wanted = 0
    cdef int status = op_stream_load(keys, key, &summary)
    removed[0] = 0
    if status <= 0:
        return status
    if trim.rule == TrimRule.TRIM_MAX_LENGTH:
        wanted = _excess(trim, summary.length)
    elif trim.rule == TrimRule.TRIM_MIN_ID:
        status = _count_below(keys, trim, &wanted)
        wanted = _removable(trim, wanted, summary.length)
    cdef bint groups = status >= 0 and not keys.atomic and 0 < wanted <= GROUP_ENTRIES_MAX
    if groups and (status := atomic_begin(keys)) < 0:
        return status
    while status >= 0 and <uint64_t>removed[0] < wanted:
        if removed[0]:
            status = keys.begin(key)
            if status != KIND_STREAM:
                break
        status = _remove_oldest(keys, wanted, removed)
    return atomic_finish(keys, min(status, 0)) if groups else min(status, 0)


# ---- deleting ----


cdef int _find_entries(Keyspace keys, StreamId entry, Buffer* names) noexcept nogil:
    """Append the names of the loaded stream's entries with an ID."""
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, entry, entry, UINT64_MAX, False)
    while status == Status.OK:
        status = entries_next(keys, &walk)
        if status <= 0:
            break
        status = put_bytes(names, walk.name.data, walk.name.size)
    walk_free(&walk.walk, keys.lsm)
    return status


cdef int _remove_entries(Keyspace keys, Summary* summary, Slice names) noexcept nogil:
    cdef Slice name
    cdef size_t i, count = names.size // ENTRY_NAME_BYTES
    for i in range(count):
        summary.max_deleted = id_higher(summary.max_deleted, load_id(names.data + i * ENTRY_NAME_BYTES + 1))
    cdef int status = stream_delta_begin(keys, summary)
    for i in range(count):
        name = slice_of(names.data + i * ENTRY_NAME_BYTES, ENTRY_NAME_BYTES)
        status = (
            status
            or min(keys.load_element(KIND_STREAM, name), 0)
            or put_element(keys, KIND_STREAM, name, 0, empty_slice(), 0, True)
        )
    return status or delta_end(keys)


cdef int op_stream_delete(Keyspace keys, Slice key, const StreamId* ids, size_t count, int64_t* removed) noexcept nogil:
    cdef Summary summary
    cdef Buffer names
    cdef size_t i
    cdef int status = op_stream_load(keys, key, &summary)
    removed[0] = 0
    if status <= 0:
        return status
    buffer_init(&names)
    status = Status.OK
    for i in range(count):
        status = status or _find_entries(keys, ids[i], &names)
    if status == Status.OK and names.size:
        status = _remove_entries(keys, &summary, buffer_slice(&names))
    removed[0] = names.size // ENTRY_NAME_BYTES
    buffer_free(&names)
    return status
