"""EW.ONCE: see once_commands.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memchr, memcmp

from everwrite.crdt.databases cimport (
    DATABASES, REGION_TAG_MASK, database_number, database_of, put_database_prefix, without_database,
)
from everwrite.crdt.digest cimport whole_key_partition
from everwrite.keys.atomic cimport atomic_begin, atomic_finish, atomic_rollback
from everwrite.types.strings.strings cimport op_get, op_set
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command, Family, check_call, command_of, run_checked
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.resp.replies cimport reply_error_about, reply_status
from everwrite.server.commands.resp.resp cimport Reply, reply_bulk, reply_error, reply_null, reply_raw
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u32, load_u64, put_bytes, put_u32, put_u64, slice_of,
    store_u32,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef enum:
    # A record: the rest of the id, a hash of the command, and the reply.
    NUMBER_BYTES = ID_BYTES - SLOT_BYTES
    HEAD_BYTES = NUMBER_BYTES + 8


cdef enum:
    # So many times the expected number of salts, 2**bits, are tried: all fail once in e**64.
    SALTS_BITS = 6
    SALT_AT = MARK_BYTES + SLOT_BYTES


cdef int _put_name(Buffer* out, Slice id, Slice key, uint32_t salt) noexcept nogil:
    return (
        put_bytes(out, record_mark(), MARK_BYTES)
        | put_bytes(out, id.data, SLOT_BYTES)
        | put_u32(out, salt)
        | put_bytes(out, key.data, key.size)
    )


cdef int put_record_key(Buffer* out, Slice id, Slice key, int bits) noexcept nogil:
    cdef size_t start = out.size
    cdef size_t partition = whole_key_partition(key, bits)
    cdef uint32_t salt
    if _put_name(out, id, key, 0) != 0:
        return Status.ERR_MEMORY
    for salt in range(<uint32_t>1 << (bits + SALTS_BITS)):
        store_u32(out.data + start + SALT_AT, salt)
        if whole_key_partition(slice_of(out.data + start, out.size - start), bits) == partition:
            break
    return Status.OK


def moved_record(bytes record not None, bytes key not None, int bits):
    """The name of the record with the slot of the name `record`, for the stored `key`, among 2 ** `bits` partitions."""
    cdef Buffer name
    cdef bytes slot = record[MARK_BYTES:SALT_AT]
    if len(slot) != SLOT_BYTES or not 0 <= bits <= 14:
        raise ValueError(f"a record's name has a slot, and a partition number 0 to 14 bits: {record!r}, {bits}")
    buffer_init(&name)
    try:
        if put_record_key(&name, bytes_slice(slot), bytes_slice(key), bits) != 0:
            raise MemoryError("out of memory for the name of a record")
        return slice_bytes(buffer_slice(&name))
    finally:
        buffer_free(&name)


cdef int _hash_command(const Call* call, uint64_t* hash) noexcept nogil:
    """Hash all words of a command; each one's hash seeds the next one's, with its length. Nonzero: out of memory.

    Keys of a global database count as those of generation 0, so that a record stays valid when a seal copies it.
    """
    cdef int database = database_of(call.args[1])
    cdef bint later_generation = database >= DATABASES and not database & REGION_TAG_MASK
    cdef Slice word
    cdef size_t i
    hash[0] = 0
    for i in range(call.count):
        word = call.args[i]
        if later_generation and database_of(word) == database:
            word = without_database(word)
            if put_database_prefix(call.scratch, database_number(database)):
                return 1
            if put_bytes(call.scratch, word.data, word.size):
                return 1
            word = buffer_slice(call.scratch)
        hash[0] = hash64(word, hash[0] + word.size)
        call.scratch.size = 0
    return 0


cdef void _reply_recorded(Reply* reply, Slice recorded) noexcept nogil:
    """Repeat a recorded reply, with the types of the protocol version that the client speaks now."""
    cdef const uint8_t* at = recorded.data
    cdef const uint8_t* end = at + recorded.size
    cdef const uint8_t* line_end
    cdef Slice text
    cdef int64_t length = 0
    cdef size_t size
    while at < end:
        line_end = <const uint8_t*>memchr(at, c'\n', end - at)
        size = (end if line_end == NULL else line_end + 1) - at
        text = slice_of(at + 1, size - 3 if size >= 3 else 0)
        if (at[0] != c'$' and at[0] != c'*') or not parse_integer(text, &length):
            length = 0
        if at[0] == c'_' or (length < 0 and reply.protocol == 3):
            reply_null(reply)
        elif at[0] == c',' and reply.protocol == 2:
            reply_bulk(reply, text)
        elif at[0] == c'~' and reply.protocol == 2:
            reply_raw(reply, b"*", 1)
            reply_raw(reply, at + 1, size - 1)
        else:
            if at[0] == c'$' and length >= 0:
                size = min(size + <size_t>length + 2, <size_t>(end - at))
            reply_raw(reply, at, size)
        at += size


cdef bint _replay(Call* call, Slice record, Slice id, uint64_t hash) noexcept nogil:
    """Answer from the record, unless the id is newer than it. Whether it was answered."""
    cdef int newer
    if record.size < HEAD_BYTES:
        reply_error(call.reply, b"ERR EW.ONCE: what is stored under this id is no record of a reply")
        return True
    newer = memcmp(id.data + SLOT_BYTES, record.data, NUMBER_BYTES)
    if newer > 0:
        return False
    if newer < 0:
        reply_error(call.reply, b"ERR EW.ONCE: a later id of the same slot was recorded: what this one was "
                    b"answered isn't known any more")
    elif load_u64(record.data + NUMBER_BYTES) != hash:
        reply_error(call.reply, b"ERR EW.ONCE: this id belongs to another command; ids must not be used twice")
    else:
        _reply_recorded(call.reply, slice_of(record.data + HEAD_BYTES, record.size - HEAD_BYTES))
    return True


cdef int _record(
    Store store, Call* call, Slice id, Slice key, uint32_t salt, uint64_t hash, size_t mark
) noexcept nogil:
    """Write down the reply that stands in the output from `mark` on. A Status."""
    cdef Slice old
    cdef Slice reply = slice_of(call.reply.out.data + mark, call.reply.out.size - mark)
    cdef bint found = False
    cdef size_t name_size
    cdef int status
    if reply.size == 5 and memcmp(reply.data, b"$-1", 3) == 0:
        reply = slice_of(b"_\r\n", 3)   # the only null that older releases translate
    call.scratch.size = 0
    status = _put_name(call.scratch, id, key, salt)
    name_size = call.scratch.size
    status |= put_bytes(call.scratch, id.data + SLOT_BYTES, NUMBER_BYTES)
    status |= put_u64(call.scratch, hash)
    status |= put_bytes(call.scratch, reply.data, reply.size)
    if status != 0:
        return Status.ERR_MEMORY
    status = op_set(
        store.keyspace, slice_of(call.scratch.data, name_size),
        slice_of(call.scratch.data + name_size, call.scratch.size - name_size),
        0,
        store.clock.now_ms() + RECORD_MS,
        &old,
        &found,
    )
    return status if status < 0 else Status.OK


cdef void _run_recorded(
    Store store, const Command* command, Call* call, Call* inner, uint32_t salt, uint64_t hash
) noexcept nogil:
    """Run the command and record its reply, together or not at all."""
    cdef size_t mark = call.reply.out.size
    cdef int status = atomic_begin(store.keyspace)
    if status < 0:
        reply_status(call.reply, status)
        return
    run_checked(store, command, inner)
    if call.reply.failed or call.reply.out.data[mark] == c'-':
        # Nothing was done that would have to be remembered.
        atomic_rollback(store.keyspace)
        return
    status = atomic_finish(store.keyspace, _record(store, call, call.args[1], inner.args[1], salt, hash, mark))
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void run_once(Store store, Call* call) noexcept nogil:
    cdef const Command* command
    cdef Call inner = call[0]
    cdef const char* refusal
    cdef Slice record
    cdef uint64_t hash = 0
    cdef uint32_t salt
    cdef int found
    if call.args[1].size != ID_BYTES:
        reply_error(call.reply, b"ERR EW.ONCE: an id has 16 bytes")
        return
    inner.args = call.args + 2
    inner.count = call.count - 2
    command = command_of(inner.args, inner.count)
    if command == NULL or command.family != Family.FAMILY_WRITE or command.run == run_once:
        reply_error_about(call.reply, b"ERR EW.ONCE: '", inner.args[0], b"' isn't a command that writes")
        return
    if not check_call(command, &inner):
        return
    # EW.ONCE_BATCH declares all keys of an EW.BATCH, and keeps the record with the first.
    if command.only_key != 1 and not (command.spec_count and inner.count == 2) and call.command.only_key:
        reply_error_about(call.reply, b"ERR EW.ONCE: '", inner.args[0], b"' with several keys can't be recorded; "
                          b"send it key by key")
        return
    if call.gate != NULL and not call.command.only_key:
        refusal = (<KeyGate>call.gate).check_record(call.command, call.args, call.count)
        if refusal != NULL:
            reply_error(call.reply, refusal)
            return
    if _hash_command(&inner, &hash) or put_record_key(call.scratch, call.args[1], inner.args[1], call.partition_bits):
        reply_status(call.reply, Status.ERR_MEMORY)
        return
    salt = load_u32(call.scratch.data + SALT_AT)
    found = op_get(store.keyspace, buffer_slice(call.scratch), &record)
    if found < 0:
        reply_status(call.reply, found)
    elif found == 0 or not _replay(call, record, call.args[1], hash):
        _run_recorded(store, command, call, &inner, salt, hash)
        call.hits = inner.hits
        call.misses = inner.misses
