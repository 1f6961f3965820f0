"""JSON for scripts; see cjson.pxd."""

from libc.limits cimport INT_MAX
from libc.math cimport fabs, floor, isfinite, isnan
from libc.stddef cimport ptrdiff_t
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport strtod
from libc.string cimport strchr, strcmp, strlen, strncasecmp, strncmp

from everwrite.server.commands.scripting.limits cimport Limits, limits_of, put_text, spend
from everwrite.server.commands.scripting.lua cimport (
    TBOOLEAN, TLIGHTUSERDATA, TNIL, TNUMBER, TSTRING, TTABLE, UPVALUE_1, Function, State, check_slice, lua, pop,
    push_slice, set_function, set_string, to_slice,
)
from everwrite.util.coding cimport Slice, buffer_slice
from everwrite.util.decimals cimport write_decimal

cdef enum:
    OFF = 0
    ON = 1
    AS_NULL = 2
    PRECISION_MAX = 14

# The letters of the short escapes, and the characters that they stand for.
cdef const char* ESCAPES = b'"\\/bfnrt'
cdef const char* ESCAPED = b'"\\/\b\f\n\r\t'


cdef struct Options:
    # Of the global `cjson`, the script that set them: they must not depend on what ran before on this node.
    uint64_t run
    bint shared
    int sparse_convert
    int sparse_ratio
    int sparse_safe
    int encode_depth
    int decode_depth
    int precision
    int keep_buffer
    int encode_invalid
    int decode_invalid


cdef struct Codec:
    State* L
    Limits* limits
    Options* options
    int depth
    # While decoding; the text ends with a NUL.
    const char* start
    const char* at
    const char* token       # where the last token begins


cdef void _set_defaults(Options* options) noexcept nogil:
    options.sparse_convert = options.encode_invalid = OFF
    options.keep_buffer = options.decode_invalid = ON
    options.sparse_ratio = 2
    options.sparse_safe = 10
    options.encode_depth = options.decode_depth = 1000
    options.precision = PRECISION_MAX


cdef Options* _options(State* L) noexcept nogil:
    cdef Options* options = <Options*>lua.touserdata(L, UPVALUE_1)
    if options.shared and options.run != limits_of(L).run:
        options.run = limits_of(L).run
        _set_defaults(options)
    return options


cdef void _begin(Codec* codec, State* L) noexcept nogil:
    if lua.gettop(L) != 1:
        lua.argerror(L, 1, b"expected 1 argument")
    codec.L = L
    codec.limits = limits_of(L)
    codec.options = _options(L)
    codec.depth = 0
    codec.limits.text.size = 0


cdef inline void _put(Codec* codec, const char* text) noexcept nogil:
    put_text(codec.L, codec.limits, text, strlen(text))


# -- encoding

cdef void _refuse(Codec* codec, int index, const char* why) noexcept nogil:
    lua.fail(codec.L, b"Cannot serialise %s: %s", lua.type_name(codec.L, lua.type(codec.L, index)), why)


cdef void _encode_string(Codec* codec, Slice text) noexcept nogil:
    cdef size_t at, written = 0
    cdef uint8_t c
    cdef const char* known
    cdef char escape[8]
    _put(codec, b'"')
    for at in range(text.size):
        c = text.data[at]
        if c < 32 or c in (c'"', c'\\', c'/', 127):
            known = strchr(ESCAPED, c) if c else NULL
            if known != NULL:
                snprintf(escape, sizeof(escape), b"\\%c", ESCAPES[known - ESCAPED])
            else:
                snprintf(escape, sizeof(escape), b"\\u%04x", c)
            put_text(codec.L, codec.limits, text.data + written, at - written)
            _put(codec, escape)
            written = at + 1
    put_text(codec.L, codec.limits, text.data + written, text.size - written)
    _put(codec, b'"')


cdef void _encode_number(Codec* codec, int index) noexcept nogil:
    cdef double value = lua.tonumber(codec.L, index)
    cdef char text[32]
    if not isfinite(value):
        if codec.options.encode_invalid == OFF:
            _refuse(codec, index, b"must not be NaN or Inf")
        if codec.options.encode_invalid == AS_NULL:
            _put(codec, b"null")
            return
    if isnan(value):
        _put(codec, b"nan")
    elif codec.options.precision == PRECISION_MAX and 0 < fabs(value) < 1e14 and value == floor(value):
        put_text(codec.L, codec.limits, text, write_decimal(<uint8_t*>text, <int64_t>value))
    else:
        snprintf(text, sizeof(text), b"%.*g", codec.options.precision, value)
        _put(codec, text)


cdef int _array_length(Codec* codec) noexcept nogil:
    """The greatest index of the table on top of the stack; 0 if it is to be an object."""
    cdef State* L = codec.L
    cdef Options* options = codec.options
    cdef double key, greatest = 0, count = 0
    lua.pushnil(L)
    while lua.next(L, -2):
        spend(L, codec.limits, 4)
        key = lua.tonumber(L, -2) if lua.type(L, -2) == TNUMBER else 0
        if not 1 <= key <= INT_MAX or key != floor(key):
            pop(L, 2)
            return 0
        greatest = max(greatest, key)
        count += 1
        pop(L, 1)
    if options.sparse_ratio and greatest > count * options.sparse_ratio and greatest > options.sparse_safe:
        if options.sparse_convert == OFF:
            _refuse(codec, -1, b"excessively sparse array")
        return 0
    return <int>greatest


cdef void _encode_table(Codec* codec) noexcept nogil:
    cdef State* L = codec.L
    cdef int index, length
    cdef bint first = True
    codec.depth += 1
    if codec.depth > codec.options.encode_depth or not lua.checkstack(L, 6):
        lua.fail(L, b"Cannot serialise, excessive nesting (%d)", codec.depth)
    length = _array_length(codec)
    if length:
        for index in range(length):
            _put(codec, b"," if index else b"[")
            lua.rawgeti(L, -1, index + 1)
            _encode_value(codec)
        _put(codec, b"]")
    else:
        _put(codec, b"{")
        lua.pushnil(L)
        while lua.next(L, -2):
            if not first:
                _put(codec, b",")
            first = False
            if lua.type(L, -2) == TSTRING:
                _encode_string(codec, to_slice(L, -2))
            elif lua.type(L, -2) == TNUMBER:
                _put(codec, b'"')
                _encode_number(codec, -2)
                _put(codec, b'"')
            else:
                _refuse(codec, -2, b"table key must be a number or string")
            _put(codec, b":")
            _encode_value(codec)
        _put(codec, b"}")
    codec.depth -= 1


cdef void _encode_value(Codec* codec) noexcept nogil:
    """Encode and pop the top of the stack."""
    cdef State* L = codec.L
    cdef int kind = lua.type(L, -1)
    if kind == TSTRING:
        _encode_string(codec, to_slice(L, -1))
    elif kind == TNUMBER:
        _encode_number(codec, -1)
    elif kind == TTABLE:
        # Traversing a table takes time for its empty slots too.
        spend(L, codec.limits, codec.limits.used >> 12)
        _encode_table(codec)
    elif kind == TBOOLEAN:
        _put(codec, b"true" if lua.toboolean(L, -1) else b"false")
    elif kind in (TNIL, TLIGHTUSERDATA):
        _put(codec, b"null")
    else:
        _refuse(codec, -1, b"type not supported")
    pop(L, 1)


cdef int _encode(State* L) noexcept nogil:
    cdef Codec codec
    _begin(&codec, L)
    _encode_value(&codec)
    push_slice(L, buffer_slice(&codec.limits.text))
    return 1


# -- decoding. A token is its first character, or one of these; the value of a scalar is pushed.

cdef enum:
    TOKEN_END = 0
    TOKEN_STRING = 1
    TOKEN_NUMBER = 2
    TOKEN_BOOLEAN = 3
    TOKEN_NULL = 4


cdef void _expected(Codec* codec, const char* wanted, const char* found) noexcept nogil:
    lua.fail(codec.L, b"Expected %s but found %s at character %d", wanted, found, <int>(codec.token - codec.start) + 1)


cdef const char* _token_name(int token) noexcept nogil:
    if token == TOKEN_END:
        return b"T_END"
    if token == TOKEN_STRING:
        return b"T_STRING"
    if token == TOKEN_NUMBER:
        return b"T_NUMBER"
    if token == TOKEN_BOOLEAN:
        return b"T_BOOLEAN"
    if token == TOKEN_NULL:
        return b"T_NULL"
    if token in (c'{', c'}'):
        return b"T_OBJ_BEGIN" if token == c'{' else b"T_OBJ_END"
    if token in (c'[', c']'):
        return b"T_ARR_BEGIN" if token == c'[' else b"T_ARR_END"
    return b"T_COLON" if token == c':' else b"T_COMMA"


cdef int _code_unit(const char* at) noexcept nogil:
    """The value of a \\uXXXX escape, or -1."""
    cdef int i, value = 0
    if at[0] != c'\\' or at[1] != c'u':
        return -1
    for i in range(2, 6):
        if c'0' <= at[i] <= c'9':
            value = value * 16 + at[i] - c'0'
        elif c'a' <= at[i] | 32 <= c'f':
            value = value * 16 + (at[i] | 32) - c'a' + 10
        else:
            return -1
    return value


cdef bint _decode_code_point(Codec* codec) noexcept nogil:
    """Append a \\u escape, or a surrogate pair, as UTF-8. False: it is invalid."""
    cdef int i, size, low, point = _code_unit(codec.at)
    cdef uint8_t encoded[4]
    if point < 0 or 0xDC00 <= point <= 0xDFFF:
        return False
    if 0xD800 <= point <= 0xDBFF:
        low = _code_unit(codec.at + 6)
        if not 0xDC00 <= low <= 0xDFFF:
            return False
        point = 0x10000 + ((point - 0xD800) << 10) + (low - 0xDC00)
        codec.at += 6
    codec.at += 6
    size = 1 + (point >= 0x80) + (point >= 0x800) + (point >= 0x10000)
    for i in range(size - 1, 0, -1):
        encoded[i] = 0x80 | (point & 0x3F)
        point >>= 6
    encoded[0] = <uint8_t>(point if size == 1 else point | (0xF00 >> size))
    put_text(codec.L, codec.limits, encoded, size)
    return True


cdef void _decode_string(Codec* codec, const char* wanted) noexcept nogil:
    cdef const char* plain
    cdef const char* known
    codec.limits.text.size = 0
    codec.at += 1
    while True:
        plain = codec.at
        while codec.at[0] not in (0, c'"', c'\\'):
            codec.at += 1
        put_text(codec.L, codec.limits, plain, codec.at - plain)
        if codec.at[0] == c'"':
            break
        known = strchr(ESCAPES, codec.at[1]) if codec.at[0] and codec.at[1] else NULL
        if known != NULL:
            put_text(codec.L, codec.limits, ESCAPED + (known - ESCAPES), 1)
            codec.at += 2
        elif not _decode_code_point(codec):
            codec.token = codec.at
            if codec.at[0] == 0:
                _expected(codec, wanted, b"unexpected end of string")
            _expected(codec, wanted, b"invalid unicode escape code" if codec.at[1] == c'u' else b"invalid escape code")
    codec.at += 1
    push_slice(codec.L, buffer_slice(&codec.limits.text))


cdef bint _is_nonstandard_number(const char* at) noexcept nogil:
    """Whether the text starts like a number that strtod accepts and JSON does not."""
    if at[0] == c'+':
        return True
    at += at[0] == c'-'
    if at[0] == c'0':
        return at[1] | 32 == c'x' or c'0' <= at[1] <= c'9'
    return at[0] > c'9' and (strncasecmp(at, b"inf", 3) == 0 or strncasecmp(at, b"nan", 3) == 0)


cdef bint _skip_word(Codec* codec, const char* word) noexcept nogil:
    if strncmp(codec.at, word, strlen(word)):
        return False
    codec.at += strlen(word)
    return True


cdef int _next_token(Codec* codec, const char* wanted) noexcept nogil:
    cdef char first
    cdef char* end
    cdef bint numeric
    while codec.at[0] in (c' ', c'\t', c'\n', c'\r'):
        codec.at += 1
    spend(codec.L, codec.limits, 16 + (codec.at - codec.token))
    codec.token = codec.at
    first = codec.at[0]
    if first in (0, c'{', c'}', c'[', c']', c':', c','):
        codec.at += first != 0
        return first
    if first == c'"':
        _decode_string(codec, wanted)
        return TOKEN_STRING
    if _skip_word(codec, b"true") or _skip_word(codec, b"false"):
        lua.pushboolean(codec.L, first == c't')
        return TOKEN_BOOLEAN
    if _skip_word(codec, b"null"):
        lua.pushlightuserdata(codec.L, NULL)
        return TOKEN_NULL
    numeric = first == c'-' or c'0' <= first <= c'9'
    if not numeric and not (codec.options.decode_invalid and _is_nonstandard_number(codec.at)):
        _expected(codec, wanted, b"invalid token")
    lua.pushnumber(codec.L, strtod(codec.at, &end))
    if end == codec.at or (not codec.options.decode_invalid and _is_nonstandard_number(codec.at)):
        _expected(codec, wanted, b"invalid number")
    codec.at = end
    return TOKEN_NUMBER


cdef void _require(Codec* codec, int token, int required, const char* wanted) noexcept nogil:
    if token != required:
        _expected(codec, wanted, _token_name(token))


cdef void _decode_members(Codec* codec, bint is_object) noexcept nogil:
    """Fill the table on top of the stack."""
    cdef const char* member = b"object key string" if is_object else b"value"
    cdef const char* separator = b"comma or object end" if is_object else b"comma or array end"
    cdef int count = 0, closing = c'}' if is_object else c']', token = _next_token(codec, member)
    if token == closing:
        return
    while True:
        if is_object:
            _require(codec, token, TOKEN_STRING, member)
            _require(codec, _next_token(codec, b"colon"), c':', b"colon")
            _decode_value(codec, _next_token(codec, b"value"))
            lua.rawset(codec.L, -3)
        else:
            _decode_value(codec, token)
            count += 1
            lua.rawseti(codec.L, -2, count)
        token = _next_token(codec, separator)
        if token == closing:
            return
        _require(codec, token, c',', separator)
        token = _next_token(codec, member)


cdef void _decode_value(Codec* codec, int token) noexcept nogil:
    if TOKEN_STRING <= token <= TOKEN_NULL:
        return
    if token not in (c'{', c'['):
        _expected(codec, b"value", _token_name(token))
    codec.depth += 1
    if codec.depth > codec.options.decode_depth or not lua.checkstack(codec.L, 6):
        lua.fail(
            codec.L, b"Found too many nested data structures (%d) at character %d", codec.depth,
            <int>(codec.at - codec.start),
        )
    lua.createtable(codec.L, 0, 0)
    _decode_members(codec, token == c'{')
    codec.depth -= 1


cdef int _decode(State* L) noexcept nogil:
    cdef Codec codec
    cdef Slice text
    _begin(&codec, L)
    text = check_slice(L, 1)
    if text.size >= 2 and (text.data[0] == 0 or text.data[1] == 0):
        lua.fail(L, b"JSON parser does not support UTF-16 or UTF-32")
    codec.start = codec.at = codec.token = <const char*>text.data
    _decode_value(&codec, _next_token(&codec, b"value"))
    _require(&codec, _next_token(&codec, b"the end"), TOKEN_END, b"the end")
    return 1


# -- options. Each function sets those that are given, and returns all of its own.

cdef Options* _take_arguments(State* L, int count) noexcept nogil:
    if lua.gettop(L) > count:
        lua.argerror(L, count + 1, b"found too many arguments")
    lua.settop(L, count)
    return _options(L)


cdef int _integer_option(State* L, int argument, int* option, int least, int most) noexcept nogil:
    cdef ptrdiff_t value = lua.optinteger(L, argument, option[0])
    if not least <= value <= most:
        lua.argerror(L, 1, lua.pushfstring(L, b"expected integer between %d and %d", least, most))
    option[0] = <int>value
    lua.pushnumber(L, value)
    return 1


cdef int _switch_option(State* L, int* option, bint may_be_null) noexcept nogil:
    cdef const char* name
    if lua.type(L, 1) == TBOOLEAN:
        option[0] = lua.toboolean(L, 1)
    elif lua.type(L, 1) != TNIL:
        name = lua.checklstring(L, 1, NULL)
        if may_be_null and strcmp(name, b"null") == 0:
            option[0] = AS_NULL
        elif strcmp(name, b"on") == 0 or strcmp(name, b"off") == 0:
            option[0] = name[1] == c'n'
        else:
            lua.argerror(L, 1, lua.pushfstring(L, b"invalid option '%s'", name))
    if option[0] == AS_NULL:
        lua.pushstring(L, b"null")
    else:
        lua.pushboolean(L, option[0])
    return 1


cdef int _encode_sparse_array(State* L) noexcept nogil:
    cdef Options* options = _take_arguments(L, 3)
    _switch_option(L, &options.sparse_convert, False)
    _integer_option(L, 2, &options.sparse_ratio, 0, INT_MAX)
    _integer_option(L, 3, &options.sparse_safe, 0, INT_MAX)
    return 3


cdef int _encode_max_depth(State* L) noexcept nogil:
    return _integer_option(L, 1, &_take_arguments(L, 1).encode_depth, 1, INT_MAX)


cdef int _decode_max_depth(State* L) noexcept nogil:
    return _integer_option(L, 1, &_take_arguments(L, 1).decode_depth, 1, INT_MAX)


cdef int _encode_number_precision(State* L) noexcept nogil:
    return _integer_option(L, 1, &_take_arguments(L, 1).precision, 1, PRECISION_MAX)


cdef int _encode_keep_buffer(State* L) noexcept nogil:
    return _switch_option(L, &_take_arguments(L, 1).keep_buffer, False)


cdef int _encode_invalid_numbers(State* L) noexcept nogil:
    return _switch_option(L, &_take_arguments(L, 1).encode_invalid, True)


cdef int _decode_invalid_numbers(State* L) noexcept nogil:
    return _switch_option(L, &_take_arguments(L, 1).decode_invalid, False)


cdef void _add(State* L, const char* name, Function function) noexcept nogil:
    """Add a function to the library on top of the stack; the options are below it."""
    lua.pushvalue(L, -2)
    lua.pushcclosure(L, function, 1)
    lua.setfield(L, -2, name)


cdef void _push_library(State* L, bint shared) noexcept nogil:
    cdef Options* options = <Options*>lua.newuserdata(L, sizeof(Options))
    options.run = 0
    options.shared = shared
    _set_defaults(options)
    lua.createtable(L, 0, 13)
    _add(L, b"encode", _encode)
    _add(L, b"decode", _decode)
    _add(L, b"encode_sparse_array", _encode_sparse_array)
    _add(L, b"encode_max_depth", _encode_max_depth)
    _add(L, b"decode_max_depth", _decode_max_depth)
    _add(L, b"encode_number_precision", _encode_number_precision)
    _add(L, b"encode_keep_buffer", _encode_keep_buffer)
    _add(L, b"encode_invalid_numbers", _encode_invalid_numbers)
    _add(L, b"decode_invalid_numbers", _decode_invalid_numbers)
    set_function(L, b"new", _new)
    lua.pushlightuserdata(L, NULL)
    lua.setfield(L, -2, b"null")
    set_string(L, b"_NAME", b"cjson")
    set_string(L, b"_VERSION", b"2.1.0")
    lua.remove(L, -2)


cdef int _new(State* L) noexcept nogil:
    _push_library(L, False)
    return 1


cdef void push_cjson(State* L) noexcept nogil:
    _push_library(L, True)
