"""BITFIELD and BITFIELD_RO.

The operations run on copies of the bytes that they touch, and the copies that changed are written as one edit.
Where regions share the key, the fields become bit writes instead.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free, qsort
from libc.string cimport memcmp

from everwrite.crdt.change cimport Patch
from everwrite.crdt.state cimport wide_t
from everwrite.types.strings.bit_writes cimport op_write_bits, read_bits, size_with_bits
from everwrite.types.strings.edits cimport Edit, op_edit_end
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.strings.string_commands cimport begin_bit_edit, check_string_size, read_base
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_array, reply_error, reply_integer, reply_null
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status

cdef enum:
    BITFIELD_BYTES_MAX = 9      # 64 bits that are not aligned

cdef enum BitfieldAction:
    BITFIELD_GET
    BITFIELD_SET
    BITFIELD_INCRBY
    BITFIELD_FAILED         # a write that has overflowed

cdef enum OverflowRule:
    OVERFLOW_WRAP
    OVERFLOW_SAT
    OVERFLOW_FAIL


cdef struct BitfieldOp:
    BitfieldAction action
    OverflowRule overflow
    bint is_signed
    int width               # in bits
    uint64_t offset         # in bits
    int64_t operand
    uint8_t* copy           # of the field's first byte


cdef struct Bitfields:
    # One command. The arrays share the allocation of `ops`.
    BitfieldOp* ops
    BitfieldOp** by_offset
    Patch* extents          # disjoint copies that hold all fields
    uint8_t* copies
    uint8_t* masks          # of the written bits in `copies`
    size_t count
    size_t extent_count
    uint64_t written_size   # the bytes that the string needs for the writes; 0: there are none


cdef inline uint64_t _end_byte(const BitfieldOp* op) noexcept nogil:
    return (op.offset + op.width + 7) >> 3


cdef bint _parse_bitfield(Call* call, const Slice* args, BitfieldOp* op) noexcept nogil:
    """Read the type, offset and operand. False: the error was replied."""
    cdef int64_t number = 0
    cdef size_t indexed = args[1].size != 0 and args[1].data[0] == c"#"
    op.is_signed = args[0].size != 0 and args[0].data[0] == c"i"
    if not (
        (op.is_signed or (args[0].size != 0 and args[0].data[0] == c"u"))
        and parse_integer(slice_of(args[0].data + 1, args[0].size - 1), &number)
        and 0 < number <= (64 if op.is_signed else 63)
    ):
        reply_error(call.reply, b"ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not "
                    b"supported but i64 is.")
        return False
    op.width = <int>number
    if parse_integer(slice_of(args[1].data + indexed, args[1].size - indexed), &number) and number >> 32 == 0:
        op.offset = number * (op.width if indexed else 1)
        if op.offset >> 32 == 0:
            return op.action == BITFIELD_GET or integer_argument(call.reply, args[2], &op.operand)
    reply_error(call.reply, b"ERR bit offset is not an integer or out of range")
    return False


cdef bint _parse_overflow(Call* call, Slice word, OverflowRule* rule) noexcept nogil:
    if is_word(word, b"WRAP"):
        rule[0] = OVERFLOW_WRAP
    elif is_word(word, b"SAT"):
        rule[0] = OVERFLOW_SAT
    elif is_word(word, b"FAIL"):
        rule[0] = OVERFLOW_FAIL
    else:
        reply_error(call.reply, b"ERR Invalid OVERFLOW type specified")
        return False
    return True


cdef bint _parse_bitfields(Call* call, Bitfields* fields) noexcept nogil:
    """False: the error was replied."""
    cdef BitfieldOp op
    cdef size_t at = 2, left
    op.overflow = OVERFLOW_WRAP
    while at < call.count:
        left = call.count - at - 1
        if left >= 1 and is_word(call.args[at], b"OVERFLOW"):
            if not _parse_overflow(call, call.args[at + 1], &op.overflow):
                return False
            at += 2
            continue
        if left >= 2 and is_word(call.args[at], b"GET"):
            op.action = BITFIELD_GET
        elif left >= 3 and is_word(call.args[at], b"SET"):
            op.action = BITFIELD_SET
        elif left >= 3 and is_word(call.args[at], b"INCRBY"):
            op.action = BITFIELD_INCRBY
        else:
            reply_syntax_error(call.reply)
            return False
        if not _parse_bitfield(call, &call.args[at + 1], &op):
            return False
        if op.action != BITFIELD_GET:
            fields.written_size = max(fields.written_size, _end_byte(&op))
        fields.ops[fields.count] = op
        fields.by_offset[fields.count] = &fields.ops[fields.count]
        fields.count += 1
        at += 3 if op.action == BITFIELD_GET else 4
    return True


cdef int _compare_offsets(const void* a, const void* b) noexcept nogil:
    cdef uint64_t left = (<BitfieldOp**>a)[0].offset, right = (<BitfieldOp**>b)[0].offset
    return (left > right) - (left < right)


cdef int _copy_extents(Store store, Bitfields* fields, Slice value) noexcept nogil:
    """Copy the bytes of all fields, so that overlapping ones share them. Beyond the value they are zero."""
    cdef uint8_t* room = fields.copies
    cdef Patch* extent = NULL
    cdef BitfieldOp* op
    cdef int status = Status.OK
    cdef uint64_t at
    cdef size_t i
    qsort(fields.by_offset, fields.count, sizeof(BitfieldOp*), _compare_offsets)
    for i in range(fields.count):
        op = fields.by_offset[i]
        if extent == NULL or op.offset >> 3 > extent.offset + extent.bytes.size:
            extent = &fields.extents[fields.extent_count]
            extent[0] = Patch(op.offset >> 3, slice_of(room, 0))
            fields.extent_count += 1
        op.copy = <uint8_t*>extent.bytes.data + ((op.offset >> 3) - extent.offset)
        at = extent.offset + extent.bytes.size
        if at < _end_byte(op):
            status = status or read_bits(store.keyspace, value, at, _end_byte(op) - at, room)
            room += _end_byte(op) - at
        extent.bytes.size = room - extent.bytes.data
    return status


cdef void _run_bitfield_op(Call* call, BitfieldOp* op) noexcept nogil:
    cdef int size = <int>(_end_byte(op) - (op.offset >> 3))
    cdef int shift = 8 * size - <int>(op.offset & 7) - op.width
    cdef wide_t mask = (<wide_t>1 << op.width) - 1
    cdef wide_t lowest = -(<wide_t>1 << (op.width - 1)) if op.is_signed else 0
    cdef wide_t window = 0, old, wanted, stored
    cdef int i
    for i in range(size):
        window = window << 8 | op.copy[i]
    old = (((window >> shift) - lowest) & mask) + lowest
    if op.action == BITFIELD_GET:
        reply_integer(call.reply, <int64_t>old)
        return
    wanted = op.operand
    if op.action == BITFIELD_INCRBY:
        wanted = wanted + old
    elif not op.is_signed:
        wanted = <uint64_t>op.operand   # as in Redis, a negative value counts as a large one
    stored = ((wanted - lowest) & mask) + lowest
    if stored != wanted and op.overflow == OVERFLOW_FAIL:
        op.action = BITFIELD_FAILED
        reply_null(call.reply)
        return
    if stored != wanted and op.overflow == OVERFLOW_SAT:
        stored = lowest if wanted < lowest else lowest + mask
    window = window & ~(mask << shift) | (stored & mask) << shift
    for i in range(size):
        op.copy[i] = <uint8_t>(window >> (8 * (size - 1 - i)))
    reply_integer(call.reply, <int64_t>(stored if op.action == BITFIELD_INCRBY else old))


cdef int _write_extents(Store store, const Edit* edit, Bitfields* fields) noexcept nogil:
    """Write the extents that change or extend the string. A GET extends nothing."""
    cdef uint64_t size = max(<uint64_t>edit.value.size, fields.written_size)
    cdef size_t count = 0
    cdef Patch extent
    for extent in fields.extents[: fields.extent_count]:
        if extent.offset >= size:
            break
        extent.bytes.size = min(<uint64_t>extent.bytes.size, size - extent.offset)
        if extent.offset + extent.bytes.size > edit.value.size or memcmp(
            edit.value.data + extent.offset, extent.bytes.data, extent.bytes.size
        ):
            fields.extents[count] = extent
            count += 1
    return op_edit_end(store.keyspace, edit, fields.extents, count) if count else Status.OK


cdef int _write_fields(Store store, Slice base, Bitfields* fields) noexcept nogil:
    """Write every bit of the written fields, so that concurrent values of one field do not mix."""
    cdef BitfieldOp op
    cdef bint writes = False
    cdef int64_t size
    cdef int bit, end, count
    for op in fields.ops[: fields.count]:
        end, count = <int>(op.offset & 7) + op.width, 0 if op.action == BITFIELD_GET else op.width
        if op.action == BITFIELD_FAILED:
            # It still extends the string, for which its last bit suffices.
            size = size_with_bits(store.keyspace, base)
            if size < 0:
                return <int>size
            count = _end_byte(&op) > <uint64_t>size
        for bit in range(end - count, end):
            fields.masks[op.copy - fields.copies + (bit >> 3)] |= 0x80 >> (bit & 7)
            writes = True
    return op_write_bits(store.keyspace, fields.extents, fields.extent_count, fields.masks) if writes else Status.OK


cdef void _run_bitfields(Store store, Call* call, Bitfields* fields, bint may_write) noexcept nogil:
    cdef size_t i, mark = call.reply.out.size
    cdef Edit edit
    cdef int status, merges = 0
    if not fields.written_size:
        if read_base(store, call, &edit.value) < 0:
            return
    elif not may_write:
        reply_error(call.reply, b"ERR BITFIELD_RO only supports the GET subcommand")
        return
    elif (merges := begin_bit_edit(store, call, &edit)) < 0 or not check_string_size(call, fields.written_size):
        return
    status = _copy_extents(store, fields, edit.value)
    reply_array(call.reply, fields.count)
    for i in range(fields.count):
        _run_bitfield_op(call, &fields.ops[i])
    if status == Status.OK and fields.written_size and not call.reply.failed:
        status = _write_fields(store, edit.value, fields) if merges else _write_extents(store, &edit, fields)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void _bitfield(Store store, Call* call, bint may_write) noexcept nogil:
    cdef size_t most = call.count // 3 + 1
    cdef Bitfields fields
    fields.ops = <BitfieldOp*>calloc(most, sizeof(BitfieldOp) + sizeof(void*) + sizeof(Patch) + 2 * BITFIELD_BYTES_MAX)
    if fields.ops == NULL:
        reply_status(call.reply, Status.ERR_MEMORY)
        return
    fields.by_offset = <BitfieldOp**>(fields.ops + most)
    fields.extents = <Patch*>(fields.by_offset + most)
    fields.copies = <uint8_t*>(fields.extents + most)
    fields.masks = fields.copies + most * BITFIELD_BYTES_MAX
    fields.count = fields.extent_count = fields.written_size = 0
    if _parse_bitfields(call, &fields):
        _run_bitfields(store, call, &fields, may_write)
    free(fields.ops)


cdef void run_bitfield(Store store, Call* call) noexcept nogil:
    _bitfield(store, call, True)


cdef void run_bitfield_ro(Store store, Call* call) noexcept nogil:
    _bitfield(store, call, False)
