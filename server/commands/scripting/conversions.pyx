"""RESP to Lua and back; see conversions.pxd."""

from libc.stdint cimport INT64_MIN, int64_t, uint8_t
from libc.stdlib cimport strtod
from libc.string cimport memcpy, strlen

from everwrite.server.commands.resp.resp cimport (
    Reply, reply_array, reply_bulk, reply_header, reply_integer, reply_map, reply_null, reply_raw, reply_room,
    reply_set,
)
from everwrite.server.commands.resp.values cimport reply_double
from everwrite.server.commands.scripting.limits cimport limits_of, spend
from everwrite.server.commands.scripting.lua cimport (
    TBOOLEAN, TNIL, TNUMBER, TSTRING, TTABLE, State, lua, pop, push_slice, raw_field, to_slice,
)
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer

cdef enum:
    NESTING_MAX = 1000

cdef double TWO_TO_63 = 9223372036854775808.0


# -- to Lua

cdef void push_tagged(State* L, const char* field, Slice text) noexcept nogil:
    lua.createtable(L, 0, 1)
    push_slice(L, text)
    lua.setfield(L, -2, field)


cdef const uint8_t* _push_aggregate(State* L, uint8_t kind, int count, const uint8_t* at) noexcept nogil:
    cdef int index
    if not lua.checkstack(L, 8):
        lua.fail(L, b"reached lua stack limit")
    if kind == c'*':
        lua.createtable(L, count, 0)
        for index in range(count):
            at = push_reply(L, at)
            lua.rawseti(L, -2, index + 1)
        return at
    lua.createtable(L, 0, 1)
    lua.createtable(L, 0, 0)
    for _ in range(count):
        at = push_reply(L, at)
        if kind == c'%':
            at = push_reply(L, at)
        else:
            lua.pushboolean(L, True)
        lua.rawset(L, -3)
    lua.setfield(L, -2, b"map" if kind == c'%' else b"set")
    return at


cdef const uint8_t* push_reply(State* L, const uint8_t* at) noexcept nogil:
    cdef uint8_t kind = at[0]
    cdef Slice line = slice_of(at + 1, 0)
    cdef int64_t number = 0
    while line.data[line.size] != c'\r':
        line.size += 1
    at = line.data + line.size + 2
    if kind in (c'+', c'-', c'('):
        push_tagged(L, b"ok" if kind == c'+' else b"err" if kind == c'-' else b"big_number", line)
    elif kind == c'_':
        lua.pushnil(L)
    elif kind == c'#':
        lua.pushboolean(L, line.data[0] == c't')
    elif kind == c',':
        lua.createtable(L, 0, 1)
        lua.pushnumber(L, strtod(<const char*>line.data, NULL))
        lua.setfield(L, -2, b"double")
    elif not parse_integer(line, &number) or (number < 0 and kind != c':'):
        lua.pushboolean(L, False)
    elif kind == c':':
        lua.pushnumber(L, <double>number)
    elif kind == c'$':
        spend(L, limits_of(L), 16)
        lua.pushlstring(L, <const char*>at, number)
        at += number + 2
    elif kind == c'=':
        lua.createtable(L, 0, 1)
        push_tagged(L, b"string", slice_of(at + 4, number - 4))
        lua.pushlstring(L, <const char*>at, 3)
        lua.setfield(L, -2, b"format")
        lua.setfield(L, -2, b"verbatim_string")
        at += number + 2
    else:
        at = _push_aggregate(L, kind, <int>number, at)
    return at


# -- to RESP

cdef void reply_line_part(Reply* reply, Slice text) noexcept nogil:
    cdef uint8_t* out = reply_room(reply, text.size + 1)
    cdef size_t size = 0
    if out == NULL:
        return
    while size < text.size and text.data[size]:
        out[size] = c' ' if text.data[size] in (c'\r', c'\n') else text.data[size]
        size += 1
    reply.out.size += size


cdef void _reply_line(State* L, Reply* reply, const char* before) noexcept nogil:
    """Write the string on top of the stack as a line."""
    reply_raw(reply, before, strlen(before))
    reply_line_part(reply, to_slice(L, -1))
    reply_raw(reply, b"\r\n", 2)


cdef bint _has(State* L, int table, const char* field, int kind) noexcept nogil:
    """If a table has such a field, push it and return True."""
    if raw_field(L, table, field) == kind:
        return True
    pop(L, 1)
    return False


cdef bint _reply_verbatim(State* L, Reply* reply, int table) noexcept nogil:
    """Write {verbatim_string = {format, string}}. False: the table is not one."""
    cdef char prefix[4]
    cdef Slice text
    if not (
        _has(L, table, b"verbatim_string", TTABLE)
        and _has(L, table + 1, b"format", TSTRING)
        and _has(L, table + 1, b"string", TSTRING)
    ):
        lua.settop(L, table)
        return False
    text = to_slice(L, -1)
    if reply.protocol != 3:
        reply_bulk(reply, text)
        return True
    memcpy(prefix, b"   :", 4)
    memcpy(prefix, to_slice(L, -2).data, min(to_slice(L, -2).size, <size_t>3))
    reply_header(reply, c'=', text.size + 4)
    reply_raw(reply, prefix, 4)
    reply_raw(reply, text.data, text.size)
    reply_raw(reply, b"\r\n", 2)
    return True


cdef bint _reply_members(State* L, Reply* reply, bint booleans, int depth, bint is_map) noexcept nogil:
    """Write the table on top of the stack as a map, or its keys as a set."""
    cdef int64_t count = 0
    # Traversing a table takes time for its empty slots too.
    spend(L, limits_of(L), limits_of(L).used >> 12)
    lua.pushnil(L)
    while lua.next(L, -2):
        count += 1
        pop(L, 1)
    if is_map:
        reply_map(reply, count)
    else:
        reply_set(reply, count)
    lua.pushnil(L)
    while lua.next(L, -2):
        lua.pushvalue(L, -2)
        if not _reply_value(L, reply, booleans, depth):
            return False
        if not is_map:
            pop(L, 1)
        elif not _reply_value(L, reply, booleans, depth):
            return False
    return True


cdef bint _reply_array(State* L, Reply* reply, bint booleans, int depth) noexcept nogil:
    """Write the items of the table on top of the stack, up to the first nil."""
    cdef int index, count = 0
    lua.rawgeti(L, -1, 1)
    while lua.type(L, -1) != TNIL:
        pop(L, 1)
        count += 1
        lua.rawgeti(L, -1, count + 1)
    pop(L, 1)
    reply_array(reply, count)
    for index in range(count):
        lua.rawgeti(L, -1, index + 1)
        if not _reply_value(L, reply, booleans, depth):
            return False
    return True


cdef bint _reply_table(State* L, Reply* reply, bint booleans, int depth) noexcept nogil:
    """Write the table on top of the stack. May leave values above it."""
    cdef int table = lua.gettop(L)
    if depth > NESTING_MAX or not lua.checkstack(L, 8):
        return False
    if _has(L, table, b"err", TSTRING):
        _reply_line(L, reply, b"-")
    elif _has(L, table, b"ok", TSTRING):
        _reply_line(L, reply, b"+")
    elif _has(L, table, b"double", TNUMBER):
        reply_double(reply, lua.tonumber(L, -1))
    elif _has(L, table, b"big_number", TSTRING):
        if reply.protocol != 3:
            reply_header(reply, c'$', strlen(lua.tolstring(L, -1, NULL)))
        _reply_line(L, reply, b"(" if reply.protocol == 3 else b"")
    elif _reply_verbatim(L, reply, table):
        pass
    elif _has(L, table, b"map", TTABLE):
        return _reply_members(L, reply, booleans, depth, True)
    elif _has(L, table, b"set", TTABLE):
        return _reply_members(L, reply, booleans, depth, False)
    else:
        return _reply_array(L, reply, booleans, depth)
    return True


cdef bint _reply_value(State* L, Reply* reply, bint booleans, int depth) noexcept nogil:
    cdef int top = lua.gettop(L), kind = lua.type(L, -1)
    cdef size_t before = reply.out.size
    cdef double number
    if kind == TSTRING:
        reply_bulk(reply, to_slice(L, -1))
    elif kind == TNUMBER:
        number = lua.tonumber(L, -1)
        reply_integer(reply, <int64_t>number if -TWO_TO_63 <= number < TWO_TO_63 else INT64_MIN)
    elif kind == TTABLE:
        if not _reply_table(L, reply, booleans, depth + 1):
            return False
    elif kind == TBOOLEAN and booleans and reply.protocol == 3:
        reply_raw(reply, b"#t\r\n" if lua.toboolean(L, -1) else b"#f\r\n", 4)
    elif kind == TBOOLEAN and (booleans or lua.toboolean(L, -1)):
        reply_integer(reply, lua.toboolean(L, -1))
    else:
        reply_null(reply)
    lua.settop(L, top - 1)
    if depth:
        spend(L, limits_of(L), 16 + reply.out.size - before)
    return not reply.failed


cdef bint reply_with_value(State* L, Reply* reply, bint booleans) noexcept nogil:
    return _reply_value(L, reply, booleans, 0)
