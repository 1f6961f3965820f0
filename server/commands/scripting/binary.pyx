"""MessagePack, packed structures and bit operations for scripts; see binary.pxd."""

from libc.limits cimport INT_MAX
from libc.math cimport floor, fmod, isfinite, nearbyint
from libc.stddef cimport ptrdiff_t
from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memchr, memset

from everwrite.server.commands.scripting.limits cimport Limits, extend_text, limits_of, put_text, spend
from everwrite.server.commands.scripting.lua cimport (
    TBOOLEAN, TNONE, TNUMBER, TSTRING, TTABLE, State, check_slice, lua, pop, push_slice, set_function, set_string,
    to_slice,
)
from everwrite.util.coding cimport Slice, buffer_slice

cdef enum:
    PACK_NESTING_MAX = 16            # deeper tables are packed as nil
    INTEGER_BYTES_MAX = 32

cdef double INT64_LIMIT = 9223372036854775808.0


cdef union Single:
    float value
    uint32_t bits


cdef union Double:
    double value
    uint64_t bits


cdef struct Stream:
    # Writes go to `limits.text`; reads come from `data`.
    State* L
    Limits* limits
    bint big_endian
    Slice data
    size_t at


cdef void _begin_stream(Stream* stream, State* L, bint big_endian) noexcept nogil:
    stream.L = L
    stream.limits = limits_of(L)
    stream.big_endian = big_endian
    stream.at = stream.limits.text.size = 0


cdef void _write_integer(Stream* stream, uint64_t value, size_t size) noexcept nogil:
    cdef char* out = extend_text(stream.L, stream.limits, size)
    cdef size_t i
    for i in range(size):
        out[size - 1 - i if stream.big_endian else i] = <char>value
        value >>= 8


cdef void _write_float(Stream* stream, double value, size_t size) noexcept nogil:
    cdef Single narrow
    cdef Double wide
    narrow.value = <float>value
    wide.value = value
    _write_integer(stream, narrow.bits if size == 4 else wide.bits, size)


cdef uint64_t _read_bits(Stream* stream, size_t size) noexcept nogil:
    cdef uint64_t value = 0
    cdef size_t i
    for i in range(size):
        value = value << 8 | stream.data.data[stream.at + (i if stream.big_endian else size - 1 - i)]
    stream.at += size
    return value


cdef double _read_integer(Stream* stream, size_t size, bint has_sign) noexcept nogil:
    cdef uint64_t value = _read_bits(stream, size)
    if not has_sign:
        return <double>value
    if 0 < size < 8 and value >> (8 * size - 1):
        value |= ~<uint64_t>0 << 8 * size
    return <double><int64_t>value


cdef double _read_float(Stream* stream, size_t size) noexcept nogil:
    cdef Single narrow
    cdef Double wide
    wide.bits = _read_bits(stream, size)
    narrow.bits = <uint32_t>wide.bits
    return narrow.value if size == 4 else wide.value


cdef void _read_string(Stream* stream, size_t size) noexcept nogil:
    lua.pushlstring(stream.L, <const char*>stream.data.data + stream.at, size)
    stream.at += size


# -- cmsgpack

cdef void _pack_tagged(Stream* stream, int tag, uint64_t value, size_t size) noexcept nogil:
    _write_integer(stream, tag, 1)
    _write_integer(stream, value, size)


cdef void _pack_length(Stream* stream, size_t length, int short_tag, size_t short_max, int tag_16) noexcept nogil:
    if length <= short_max:
        _write_integer(stream, short_tag | length, 1)
    elif length <= 0xFFFF:
        _pack_tagged(stream, tag_16, length, 2)
    else:
        _pack_tagged(stream, tag_16 + 1, length, 4)


cdef void _pack_number(Stream* stream, double value) noexcept nogil:
    cdef int64_t integer
    cdef int width
    if not -INT64_LIMIT <= value < INT64_LIMIT or value != floor(value):
        width = <double><float>value != value
        _write_integer(stream, 0xCA + width, 1)
        _write_float(stream, value, 4 << width)
        return
    integer = <int64_t>value
    if -32 <= integer < 128:
        _write_integer(stream, <uint64_t>integer, 1)
    elif integer > 0:
        width = (value >= 256.0) + (value >= 65536.0) + (value >= 4294967296.0)
        _pack_tagged(stream, 0xCC + width, <uint64_t>integer, 1 << width)
    else:
        width = (value < -128.0) + (value < -32768.0) + (value < -2147483648.0)
        _pack_tagged(stream, 0xD0 + width, <uint64_t>integer, 1 << width)


cdef void _pack_table(Stream* stream, int depth) noexcept nogil:
    cdef State* L = stream.L
    cdef int index, count = 0
    cdef double key, greatest = 0
    cdef bint is_array = True
    if not lua.checkstack(L, 6):
        lua.fail(L, b"stack overflow (in function cmsgpack.pack)")
    # Traversing a table takes time for its empty slots too.
    spend(L, stream.limits, stream.limits.used >> 12)
    lua.pushnil(L)
    while lua.next(L, -2):
        key = lua.tonumber(L, -2) if lua.type(L, -2) == TNUMBER else 0
        is_array &= key >= 1 and key == floor(key)
        greatest = max(greatest, key)
        count += 1
        pop(L, 1)
    if is_array and greatest == count:
        _pack_length(stream, count, 0x90, 15, 0xDC)
        for index in range(count):
            lua.rawgeti(L, -1, index + 1)
            _pack_value(stream, depth + 1)
        return
    _pack_length(stream, count, 0x80, 15, 0xDE)
    lua.pushnil(L)
    while lua.next(L, -2):
        lua.pushvalue(L, -2)
        _pack_value(stream, depth + 1)
        _pack_value(stream, depth + 1)


cdef void _pack_value(Stream* stream, int depth) noexcept nogil:
    """Pack and pop the top of the stack."""
    cdef State* L = stream.L
    cdef int kind = lua.type(L, -1)
    cdef Slice text
    if kind == TSTRING:
        text = to_slice(L, -1)
        if 32 <= text.size <= 0xFF:
            _pack_tagged(stream, 0xD9, text.size, 1)
        else:
            _pack_length(stream, text.size, 0xA0, 31, 0xDA)
        put_text(L, stream.limits, text.data, text.size)
    elif kind == TNUMBER:
        _pack_number(stream, lua.tonumber(L, -1))
    elif kind == TBOOLEAN:
        _write_integer(stream, 0xC2 + lua.toboolean(L, -1), 1)
    elif kind == TTABLE and depth < PACK_NESTING_MAX:
        _pack_table(stream, depth)
    else:
        _write_integer(stream, 0xC0, 1)
    pop(L, 1)


cdef int _msgpack_pack(State* L) noexcept nogil:
    cdef Stream stream
    cdef int argument
    if lua.gettop(L) == 0:
        lua.argerror(L, 0, b"MessagePack pack needs input.")
    _begin_stream(&stream, L, True)
    for argument in range(1, lua.gettop(L) + 1):
        lua.pushvalue(L, argument)
        _pack_value(&stream, 0)
    push_slice(L, buffer_slice(&stream.limits.text))
    return 1


cdef size_t _available(Stream* stream, size_t size) noexcept nogil:
    if size > stream.data.size - stream.at:
        lua.fail(stream.L, b"Missing bytes in input.")
    return size


cdef size_t _unpack_length(Stream* stream, size_t size) noexcept nogil:
    return _read_bits(stream, _available(stream, size))


cdef void _unpack_table(Stream* stream, size_t count, bint is_map) noexcept nogil:
    cdef size_t index
    lua.createtable(stream.L, 0, 0)
    for index in range(count):
        if is_map:
            _unpack_value(stream)
        else:
            lua.pushnumber(stream.L, index + 1)
        _unpack_value(stream)
        lua.rawset(stream.L, -3)


cdef void _unpack_value(Stream* stream) noexcept nogil:
    cdef State* L = stream.L
    cdef int tag = <int>_unpack_length(stream, 1)
    spend(L, stream.limits, 16)
    # Every level of nesting takes stack slots, so this bounds the recursion too.
    if not lua.checkstack(L, 6):
        lua.fail(L, b"stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)")
    if tag < 0x80 or tag >= 0xE0:
        lua.pushnumber(L, tag if tag < 0x80 else tag - 256)
    elif tag < 0xA0:
        _unpack_table(stream, tag & 15, tag < 0x90)
    elif tag < 0xC0:
        _read_string(stream, _available(stream, tag & 31))
    elif tag == 0xC0:
        lua.pushnil(L)
    elif tag in (0xC2, 0xC3):
        lua.pushboolean(L, tag == 0xC3)
    elif tag in (0xCA, 0xCB):
        lua.pushnumber(L, _read_float(stream, _available(stream, 4 << (tag - 0xCA))))
    elif 0xCC <= tag <= 0xD3:
        lua.pushnumber(L, _read_integer(stream, _available(stream, 1 << (tag & 3)), tag >= 0xD0))
    elif 0xD9 <= tag <= 0xDB:
        _read_string(stream, _available(stream, _unpack_length(stream, 1 << (tag - 0xD9))))
    elif tag >= 0xDC:
        _unpack_table(stream, _unpack_length(stream, 2 << (tag & 1)), tag >= 0xDE)
    else:
        lua.fail(L, b"Bad data format in input.")


cdef int _unpack_values(State* L, ptrdiff_t limit, ptrdiff_t offset) noexcept nogil:
    """Unpack up to `limit` values and return the next offset (-1: the end) before them; both 0: only all values."""
    cdef Stream stream
    cdef bint everything = limit == 0 and offset == 0
    _begin_stream(&stream, L, True)
    stream.data = check_slice(L, 1)
    if offset < 0 or limit < 0:
        lua.fail(L, b"Invalid request to unpack with offset of %d and limit of %d.", <int>offset, <int>limit)
    if <size_t>offset > stream.data.size:
        lua.fail(L, b"Start offset %d greater than input length %d.", <int>offset, <int>stream.data.size)
    stream.at = offset
    lua.settop(L, 1)
    while stream.at < stream.data.size and (everything or lua.gettop(L) <= limit):
        _unpack_value(&stream)
    if not everything:
        lua.pushnumber(L, <double>stream.at if stream.at < stream.data.size else -1.0)
        lua.insert(L, 2)
    return lua.gettop(L) - 1


cdef int _msgpack_unpack(State* L) noexcept nogil:
    return _unpack_values(L, 0, 0)


cdef int _msgpack_unpack_one(State* L) noexcept nogil:
    return _unpack_values(L, 1, lua.optinteger(L, 2, 0))


cdef int _msgpack_unpack_limit(State* L) noexcept nogil:
    cdef ptrdiff_t limit = lua.checkinteger(L, 2)
    return _unpack_values(L, limit, lua.optinteger(L, 3, 0))


cdef void push_cmsgpack(State* L) noexcept nogil:
    lua.createtable(L, 0, 6)
    set_function(L, b"pack", _msgpack_pack)
    set_function(L, b"unpack", _msgpack_unpack)
    set_function(L, b"unpack_one", _msgpack_unpack_one)
    set_function(L, b"unpack_limit", _msgpack_unpack_limit)
    set_string(L, b"_NAME", b"cmsgpack")
    set_string(L, b"_VERSION", b"lua-cmsgpack 0.4.0")


# -- struct

cdef struct Format:
    const char* at
    size_t alignment
    # Of the current field:
    char code
    size_t size             # 0 for `s` and `c0`


cdef void _begin_format(Format* layout, Stream* stream, State* L) noexcept nogil:
    _begin_stream(stream, L, False)
    layout.at = lua.checklstring(L, 1, NULL)
    layout.alignment = 1


cdef size_t _format_number(Format* layout, State* L, size_t fallback) noexcept nogil:
    cdef size_t value = 0
    if not c'0' <= layout.at[0] <= c'9':
        return fallback
    while c'0' <= layout.at[0] <= c'9':
        value = value * 10 + (layout.at[0] - c'0')
        layout.at += 1
        if value > <size_t>INT_MAX:
            lua.fail(L, b"integral size overflow")
    return value


cdef bint _next_field(Format* layout, Stream* stream) noexcept nogil:
    """Advance to the next field, applying the options before it. False: the format has ended."""
    cdef State* L = stream.L
    while layout.at[0]:
        spend(L, stream.limits, 4)
        layout.code = layout.at[0]
        layout.at += 1
        if layout.code in (c'<', c'>'):
            stream.big_endian = layout.code == c'>'
        elif layout.code == c'!':
            layout.alignment = _format_number(layout, L, 8)
            if layout.alignment == 0 or layout.alignment & (layout.alignment - 1):
                lua.fail(L, b"alignment %d is not a power of 2", <int>layout.alignment)
        elif layout.code != c' ':
            layout.size = _field_size(layout, L)
            return True
    return False


cdef size_t _field_size(Format* layout, State* L) noexcept nogil:
    cdef size_t size
    if layout.code in (c'b', c'B', c'x'):
        return 1
    if layout.code in (c'h', c'H'):
        return 2
    if layout.code == c'f':
        return 4
    if layout.code in (c'l', c'L', c'T', c'd'):
        return 8
    if layout.code == c's':
        return 0
    if layout.code == c'c':
        return _format_number(layout, L, 1)
    if layout.code not in (c'i', c'I'):
        lua.argerror(L, 1, lua.pushfstring(L, b"invalid format option '%c'", <int>layout.code))
    size = _format_number(layout, L, 4)
    if size > INTEGER_BYTES_MAX:
        lua.fail(L, b"integral size %d is larger than limit of %d", <int>size, <int>INTEGER_BYTES_MAX)
    return size


cdef size_t _padding(const Format* layout, size_t offset) noexcept nogil:
    cdef size_t unit = min(layout.size, layout.alignment)
    return 0 if unit == 0 or layout.code == c'c' else (unit - (offset & (unit - 1))) & (unit - 1)


cdef uint64_t _to_bits(double value) noexcept nogil:
    if 0 <= value < 2 * INT64_LIMIT:
        return <uint64_t>value
    if value > 0:
        return 0
    return <uint64_t><int64_t>(value if value >= -INT64_LIMIT else -INT64_LIMIT)


cdef int _struct_pack(State* L) noexcept nogil:
    cdef Stream stream
    cdef Format layout
    cdef Slice text
    cdef size_t padding
    cdef int argument = 1
    _begin_format(&layout, &stream, L)
    # A missing value is reported as nil.
    lua.pushnil(L)
    while _next_field(&layout, &stream):
        padding = _padding(&layout, stream.limits.text.size) + (layout.code == c'x')
        memset(extend_text(L, stream.limits, padding), 0, padding)
        if layout.code == c'x':
            continue
        argument += 1
        if layout.code in (c'c', c's'):
            text = check_slice(L, argument)
            if text.size < layout.size:
                lua.argerror(L, argument + 1, b"string too short")
            put_text(L, stream.limits, text.data, layout.size or text.size + (layout.code == c's'))
        elif layout.code in (c'f', c'd'):
            _write_float(&stream, lua.checknumber(L, argument), layout.size)
        else:
            _write_integer(&stream, _to_bits(lua.checknumber(L, argument)), layout.size)
    push_slice(L, buffer_slice(&stream.limits.text))
    return 1


cdef void _require_bytes(Stream* stream, double size) noexcept nogil:
    if not 0 <= size <= <double>stream.data.size - <double>stream.at:
        lua.argerror(stream.L, 2, b"data string too short")


cdef int _struct_unpack(State* L) noexcept nogil:
    cdef Stream stream
    cdef Format layout
    cdef const uint8_t* end
    cdef ptrdiff_t position
    _begin_format(&layout, &stream, L)
    stream.data = check_slice(L, 2)
    position = lua.optinteger(L, 3, 1)
    if position < 1:
        lua.argerror(L, 3, b"offset must be 1 or greater")
    stream.at = position - 1
    lua.settop(L, 2)
    while _next_field(&layout, &stream):
        stream.at += _padding(&layout, stream.at)
        _require_bytes(&stream, layout.size)
        if not lua.checkstack(L, 4):
            lua.fail(L, b"stack overflow (too many results)")
        if layout.code == c'x':
            stream.at += 1
        elif layout.code == c's':
            end = <const uint8_t*>memchr(stream.data.data + stream.at, 0, stream.data.size - stream.at)
            if end == NULL:
                lua.fail(L, b"unfinished string in data")
            _read_string(&stream, end - stream.data.data - stream.at)
            stream.at += 1
        elif layout.code == c'c':
            if layout.size == 0:
                if lua.gettop(L) == 2 or not lua.isnumber(L, -1):
                    lua.fail(L, b"format 'c0' needs a previous size")
                _require_bytes(&stream, lua.tonumber(L, -1))
                layout.size = <size_t>lua.tonumber(L, -1)
                pop(L, 1)
            _read_string(&stream, layout.size)
        elif layout.code in (c'f', c'd'):
            lua.pushnumber(L, _read_float(&stream, layout.size))
        else:
            lua.pushnumber(L, _read_integer(&stream, layout.size, layout.code >= c'a'))
    lua.pushnumber(L, stream.at + 1)
    return lua.gettop(L) - 2


cdef int _struct_size(State* L) noexcept nogil:
    cdef Stream stream
    cdef Format layout
    cdef size_t size = 0
    _begin_format(&layout, &stream, L)
    while _next_field(&layout, &stream):
        if layout.code == c's':
            lua.argerror(L, 1, b"option 's' has no fixed size")
        if layout.code == c'c' and layout.size == 0:
            lua.argerror(L, 1, b"option 'c0' has no fixed size")
        size += _padding(&layout, size) + layout.size
    lua.pushnumber(L, size)
    return 1


cdef void push_struct(State* L) noexcept nogil:
    lua.createtable(L, 0, 3)
    set_function(L, b"pack", _struct_pack)
    set_function(L, b"unpack", _struct_unpack)
    set_function(L, b"size", _struct_size)


# -- bit. Operands are rounded and reduced modulo 2^32; results have a sign.

cdef uint32_t _word(State* L, int argument) noexcept nogil:
    cdef double value = lua.checknumber(L, argument)
    return <uint32_t><int64_t>fmod(nearbyint(value), 4294967296.0) if isfinite(value) else 0


cdef int _result(State* L, uint32_t word) noexcept nogil:
    lua.pushnumber(L, <int32_t>word)
    return 1


cdef int _fold(State* L, char operation) noexcept nogil:
    cdef uint32_t other, word = _word(L, 1)
    cdef int argument
    for argument in range(2, lua.gettop(L) + 1):
        other = _word(L, argument)
        word = word & other if operation == c'&' else word | other if operation == c'|' else word ^ other
    return _result(L, word)


cdef int _tobit(State* L) noexcept nogil:
    return _result(L, _word(L, 1))


cdef int _bnot(State* L) noexcept nogil:
    return _result(L, ~_word(L, 1))


cdef int _band(State* L) noexcept nogil:
    return _fold(L, c'&')


cdef int _bor(State* L) noexcept nogil:
    return _fold(L, c'|')


cdef int _bxor(State* L) noexcept nogil:
    return _fold(L, c'^')


cdef int _lshift(State* L) noexcept nogil:
    cdef uint32_t word = _word(L, 1)
    return _result(L, word << (_word(L, 2) & 31))


cdef int _rshift(State* L) noexcept nogil:
    cdef uint32_t word = _word(L, 1)
    return _result(L, word >> (_word(L, 2) & 31))


cdef int _arshift(State* L) noexcept nogil:
    cdef int32_t word = <int32_t>_word(L, 1)
    return _result(L, <uint32_t>(word >> <int>(_word(L, 2) & 31)))


cdef int _rotate(State* L, bint left) noexcept nogil:
    cdef uint32_t word = _word(L, 1)
    cdef uint32_t count = (_word(L, 2) if left else 32 - _word(L, 2)) & 31
    return _result(L, word << count | word >> ((32 - count) & 31))


cdef int _rol(State* L) noexcept nogil:
    return _rotate(L, True)


cdef int _ror(State* L) noexcept nogil:
    return _rotate(L, False)


cdef int _bswap(State* L) noexcept nogil:
    cdef uint32_t word = _word(L, 1)
    return _result(L, word << 24 | (word & 0xFF00) << 8 | (word >> 8 & 0xFF00) | word >> 24)


cdef int _tohex(State* L) noexcept nogil:
    cdef uint32_t word = _word(L, 1)
    cdef int64_t digits = 8 if lua.type(L, 2) == TNONE else <int32_t>_word(L, 2)
    cdef char text[9]
    if digits < 0:
        snprintf(text, sizeof(text), b"%08X", word)
    else:
        snprintf(text, sizeof(text), b"%08x", word)
    lua.pushstring(L, text + 8 - min(max(digits, -digits), 8))
    return 1


cdef void push_bit(State* L) noexcept nogil:
    lua.createtable(L, 0, 12)
    set_function(L, b"tobit", _tobit)
    set_function(L, b"bnot", _bnot)
    set_function(L, b"band", _band)
    set_function(L, b"bor", _bor)
    set_function(L, b"bxor", _bxor)
    set_function(L, b"lshift", _lshift)
    set_function(L, b"rshift", _rshift)
    set_function(L, b"arshift", _arshift)
    set_function(L, b"rol", _rol)
    set_function(L, b"ror", _ror)
    set_function(L, b"bswap", _bswap)
    set_function(L, b"tohex", _tohex)
