"""The globals of scripts, and safe versions of standard functions; see sandbox.pxd."""

from libc.limits cimport INT_MAX
from libc.math cimport floor
from libc.stddef cimport ptrdiff_t
from libc.stdint cimport SIZE_MAX, uint32_t
from libc.string cimport memcpy, strcmp, strlen
from libc.time cimport CLOCKS_PER_SEC, clock
from posix.stdlib cimport nrand48
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from everwrite.server.commands.scripting.binary cimport push_bit, push_cmsgpack, push_struct
from everwrite.server.commands.scripting.cjson cimport push_cjson
from everwrite.server.commands.scripting.limits cimport (
    Limits, check_limits, check_room, extend_text, limits_of, spend, switch_to,
)
from everwrite.server.commands.scripting.lua cimport (
    GLOBALS, MULTRET, REGISTRY, TFUNCTION, TNIL, TSTRING, TTABLE, UPVALUE_1, UPVALUE_2, Function, State, StringBuilder,
    check_slice, lua, pop, push_slice, raw_field, set_function, to_slice,
)
from everwrite.server.commands.scripting.patterns cimport add_pattern_functions
from everwrite.util.coding cimport Slice, buffer_slice

cdef enum:
    # Source is fed to the parser in such pieces, with a look at the clock between them: some input is quadratic.
    SOURCE_PIECE_BYTES = 512
    BYTECODE_MARK = 27

# Names end with a NUL; an empty one ends the list.
cdef const char* STOCK_GLOBALS = (
    b"_VERSION\0assert\0error\0gcinfo\0getmetatable\0ipairs\0next\0rawequal\0select\0tonumber\0tostring\0type\0"
)


# -- read-only tables. The registry maps each proxy to its real table.

cdef int _refuse_write(State* L) noexcept nogil:
    return lua.fail(L, b"Attempt to modify a readonly table")


cdef int _refuse_unknown_global(State* L) noexcept nogil:
    if not lua.isstring(L, 2):
        return lua.fail(L, b"Second argument to luaProtectedTableError must be a string or number")
    return lua.fail(L, b"Script attempted to access nonexistent global variable '%s'", lua.tolstring(L, 2, NULL))


cdef void _protect(State* L) noexcept nogil:
    """Replace the table on top of the stack by a read-only proxy."""
    lua.createtable(L, 0, 0)
    lua.createtable(L, 0, 3)
    lua.pushvalue(L, -3)
    lua.setfield(L, -2, b"__index")
    set_function(L, b"__newindex", _refuse_write)
    lua.pushboolean(L, False)
    lua.setfield(L, -2, b"__metatable")
    lua.setmetatable(L, -2)
    lua.pushvalue(L, -1)
    lua.pushvalue(L, -3)
    lua.rawset(L, REGISTRY)
    lua.remove(L, -2)


cdef bint _unwrap(State* L) noexcept nogil:
    """If the first argument, a table, is a proxy, replace it by the real table and return True."""
    lua.checktype(L, 1, TTABLE)
    if not lua.getmetatable(L, 1):
        return False
    lua.pushvalue(L, 1)
    lua.rawget(L, REGISTRY)
    if lua.type(L, -1) == TNIL:
        pop(L, 2)
        return False
    lua.replace(L, 1)
    pop(L, 1)
    return True


cdef inline int _stock(State* L) noexcept nogil:
    """Run the standard function that this one replaces, in the same frame, so that its messages stay the same."""
    return lua.tocfunction(L, UPVALUE_1)(L)


cdef void _check_writable(State* L) noexcept nogil:
    if _unwrap(L):
        lua.pushstring(L, b"Attempt to modify a readonly table")
        lua.error(L)


cdef int _writer(State* L) noexcept nogil:
    _check_writable(L)
    return _stock(L)


cdef int _rawget(State* L) noexcept nogil:
    _unwrap(L)
    return _stock(L)


cdef int _next_of_upvalue(State* L) noexcept nogil:
    lua.settop(L, 2)
    return 2 if lua.next(L, UPVALUE_1) else 0


cdef int _pairs(State* L) noexcept nogil:
    if _unwrap(L):
        lua.settop(L, 1)
        lua.pushcclosure(L, _next_of_upvalue, 1)
        return 1
    lua.pushvalue(L, UPVALUE_1)
    lua.pushvalue(L, 1)
    return 2


# -- everything that catches errors. None may catch an exceeded limit.

cdef int _caught(State* L, bint failed) noexcept nogil:
    """Return the values on the stack behind the status of a protected call."""
    cdef Limits* limits = limits_of(L)
    if limits.aborted:
        check_limits(L, limits)
    if limits.thread != L:
        switch_to(limits, L)
    lua.pushboolean(L, not failed)
    lua.replace(L, 1)
    return lua.gettop(L)


cdef int _pcall(State* L) noexcept nogil:
    cdef bint failed
    lua.checkany(L, 1)
    lua.pushnil(L)
    lua.insert(L, 1)
    failed = lua.pcall(L, lua.gettop(L) - 2, MULTRET, 0) != 0
    if not lua.checkstack(L, 4):
        lua.fail(L, b"stack overflow")
    # As in Redis, the error table of redis.call becomes its message.
    if failed and lua.type(L, 2) == TTABLE:
        raw_field(L, 2, b"err")
        if lua.isstring(L, 3):
            lua.replace(L, 2)
        lua.settop(L, 2)
    return _caught(L, failed)


cdef int _handle_unless_aborted(State* L) noexcept nogil:
    # A handler of an error that the hook raised would run with the hook turned off.
    if not limits_of(L).aborted:
        switch_to(limits_of(L), L)
        lua.pushvalue(L, UPVALUE_1)
        lua.insert(L, 1)
        lua.call(L, 1, 1)
    return 1


cdef int _xpcall(State* L) noexcept nogil:
    cdef bint failed
    lua.checkany(L, 2)
    lua.settop(L, 2)
    lua.pushcclosure(L, _handle_unless_aborted, 1)
    lua.insert(L, 1)
    failed = lua.pcall(L, 0, MULTRET, 1) != 0
    if not lua.checkstack(L, 4):
        lua.fail(L, b"stack overflow")
    return _caught(L, failed)


cdef int _resume(State* L) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    cdef int results
    if lua.tothread(L, 1) != NULL:
        switch_to(limits, lua.tothread(L, 1))
    results = _stock(L)
    switch_to(limits, L)
    # Switching restarts the hook's count.
    check_limits(L, limits)
    return results


cdef int _resume_wrapped(State* L) noexcept nogil:
    """Upvalues: the stock `resume` and the coroutine."""
    cdef int results
    lua.pushvalue(L, UPVALUE_2)
    lua.insert(L, 1)
    results = _resume(L)
    if lua.toboolean(L, -results):
        return results - 1
    if lua.isstring(L, -1):
        lua.where(L, 1)
        lua.insert(L, -2)
        lua.concat(L, 2)
    return lua.error(L)


cdef int _wrap(State* L) noexcept nogil:
    """Upvalues: the stock `create` and `resume`."""
    _stock(L)
    lua.pushvalue(L, UPVALUE_2)
    lua.insert(L, -2)
    lua.pushcclosure(L, _resume_wrapped, 2)
    return 1


# -- compiling

cdef const char* _read_source(State* L, void* context, size_t* size) noexcept nogil:
    cdef Slice* rest = <Slice*>context
    check_limits(L, limits_of(L))
    size[0] = min(rest.size, <size_t>SOURCE_PIECE_BYTES)
    rest.data += size[0]
    rest.size -= size[0]
    return <const char*>rest.data - size[0]


cdef bint compile_source(State* L, Slice source, const char* name) noexcept nogil:
    cdef bint compiled
    if source.size and source.data[0] == BYTECODE_MARK:
        lua.pushstring(L, b"attempt to load a binary chunk")
        return False
    # Lua 5.1.5's parser does not protect the chunk's name from the collector (CVE-2025-49844). Strings are interned,
    # so this copy on the stack does.
    lua.pushstring(L, name)
    compiled = lua.load(L, _read_source, &source, name) == 0
    lua.remove(L, -2)
    check_limits(L, limits_of(L))
    return compiled


cdef int _compiled(State* L, Slice source, const char* name) noexcept nogil:
    if compile_source(L, source, name):
        return 1
    lua.pushnil(L)
    lua.insert(L, -2)
    return 2


cdef int _loadstring(State* L) noexcept nogil:
    cdef Slice source = check_slice(L, 1)
    return _compiled(L, source, lua.optlstring(L, 2, <const char*>source.data, NULL))


cdef int _load(State* L) noexcept nogil:
    """Collects all pieces first, so that no Lua code runs inside the parser."""
    cdef const char* name = lua.optlstring(L, 2, b"=(load)", NULL)
    cdef StringBuilder source
    lua.checktype(L, 1, TFUNCTION)
    lua.buffinit(L, &source)
    while True:
        check_limits(L, limits_of(L))
        lua.pushvalue(L, 1)
        lua.call(L, 0, 1)
        if lua.type(L, -1) != TNIL and not lua.isstring(L, -1):
            lua.pushnil(L)
            lua.pushstring(L, b"reader function must return a string")
            return 2
        if to_slice(L, -1).size == 0:
            break
        lua.addvalue(&source)
    pop(L, 1)
    lua.pushresult(&source)
    return _compiled(L, to_slice(L, -1), name)


# -- functions whose stock versions loop for as long as an argument says

cdef int _unpack(State* L) noexcept nogil:
    cdef ptrdiff_t first, last, index
    lua.checktype(L, 1, TTABLE)
    first = <int>lua.optinteger(L, 2, 1)
    last = <int>lua.optinteger(L, 3, lua.objlen(L, 1))
    if first > last:
        return 0
    if last - first >= INT_MAX or not lua.checkstack(L, <int>(last - first + 1)):
        lua.fail(L, b"too many results to unpack")
    for index in range(first, last + 1):
        lua.rawgeti(L, 1, <int>index)
    return <int>(last - first + 1)


cdef int _rep(State* L) noexcept nogil:
    cdef Slice text = check_slice(L, 1)
    cdef size_t count = max(lua.checkinteger(L, 2), 0), size, filled = text.size
    cdef Limits* limits = limits_of(L)
    cdef char* out
    size = SIZE_MAX if text.size and count > SIZE_MAX // text.size else count * text.size
    check_room(L, limits, size)
    limits.text.size = 0
    if size:
        out = extend_text(L, limits, size)
        memcpy(out, text.data, text.size)
        while filled < size:
            memcpy(out + filled, out, min(filled, size - filled))
            filled *= 2
    push_slice(L, buffer_slice(&limits.text))
    return 1


cdef void _move(State* L, Limits* limits, ptrdiff_t source, ptrdiff_t target) noexcept nogil:
    spend(L, limits, 8)
    lua.rawgeti(L, 1, <int>source)
    lua.rawseti(L, 1, <int>target)


cdef int _insert(State* L) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    cdef ptrdiff_t index, position, end
    _check_writable(L)
    position = end = lua.objlen(L, 1) + 1
    if lua.gettop(L) == 3:
        position = <int>lua.checkinteger(L, 2)
    elif lua.gettop(L) != 2:
        lua.fail(L, b"wrong number of arguments to 'insert'")
    for index in range(end, position, -1):
        _move(L, limits, index - 1, index)
    lua.rawseti(L, 1, <int>position)
    return 0


cdef int _remove(State* L) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    cdef ptrdiff_t index, position, last
    _check_writable(L)
    last = lua.objlen(L, 1)
    position = lua.optinteger(L, 2, last)
    if not 1 <= position <= last:
        return 0
    lua.rawgeti(L, 1, <int>position)
    for index in range(position, last):
        _move(L, limits, index + 1, index)
    lua.pushnil(L)
    lua.rawseti(L, 1, <int>last)
    return 1


cdef int _less_than(State* L) noexcept nogil:
    """The default order of `sort`."""
    spend(L, limits_of(L), 32 + (lua.objlen(L, 1) if lua.type(L, 1) == TSTRING else 0))
    if lua.type(L, 1) > TSTRING:
        # The metamethod may be native.
        check_limits(L, limits_of(L))
    lua.pushboolean(L, lua.lessthan(L, 1, 2))
    return 1


cdef int _call_native(State* L) noexcept nogil:
    check_limits(L, limits_of(L))
    lua.pushvalue(L, UPVALUE_1)
    lua.insert(L, 1)
    lua.call(L, lua.gettop(L) - 1, 1)
    return 1


cdef int _with_callback(State* L) noexcept nogil:
    """A table function that calls its second argument in a loop. The hook does not run in a native one."""
    lua.settop(L, 2)
    if lua.tocfunction(L, 2) != NULL:
        lua.pushcclosure(L, _call_native, 1)
    return _stock(L)


cdef int _sort(State* L) noexcept nogil:
    _check_writable(L)
    if lua.type(L, 2) > TNIL:
        return _with_callback(L)
    lua.settop(L, 1)
    lua.pushcclosure(L, _less_than, 0)
    return _stock(L)


# -- functions whose stock versions change what other scripts, or the process, see

cdef int _collectgarbage(State* L) noexcept nogil:
    cdef const char* option = lua.optlstring(L, 1, b"collect", NULL)
    if strcmp(option, b"stop") == 0 or strcmp(option, b"setpause") == 0 or strcmp(option, b"setstepmul") == 0:
        lua.pushnumber(L, 0)
        return 1
    check_limits(L, limits_of(L))
    return _stock(L)


cdef void _seed(unsigned short* state, uint32_t seed) noexcept nogil:
    """As srand48, so that a seed gives the numbers that it gives in Redis."""
    state[0] = 0x330E
    state[1] = seed & 0xFFFF
    state[2] = seed >> 16


cdef int _randomseed(State* L) noexcept nogil:
    _seed(<unsigned short*>lua.touserdata(L, UPVALUE_1), <uint32_t>lua.checkinteger(L, 1))
    return 0


cdef int _random(State* L) noexcept nogil:
    cdef double fraction = (nrand48(<unsigned short*>lua.touserdata(L, UPVALUE_1)) % INT_MAX) / <double>INT_MAX
    cdef int count = lua.gettop(L)
    cdef double least = 1, most
    if count > 2:
        lua.fail(L, b"wrong number of arguments")
    if count == 0:
        lua.pushnumber(L, fraction)
        return 1
    if count == 2:
        least = lua.checkinteger(L, 1)
    most = lua.checkinteger(L, count)
    if least > most:
        lua.argerror(L, count, b"interval is empty")
    lua.pushnumber(L, floor(fraction * (most - least + 1)) + least)
    return 1


cdef int _clock(State* L) noexcept nogil:
    lua.pushnumber(L, <double>clock() / CLOCKS_PER_SEC)
    return 1


# -- assembly. The table that is being filled is on top of the stack.

cdef void _open(State* L, Function opener) noexcept nogil:
    lua.pushcclosure(L, opener, 0)
    lua.call(L, 0, 1)


cdef void _override(State* L, int source, const char* name, Function function) noexcept nogil:
    """Set a function whose upvalue is the one of the same name in the table at `source`."""
    lua.getfield(L, source, name)
    lua.pushcclosure(L, function, 1)
    lua.setfield(L, -2, name)


cdef void _drop(State* L, const char* name) noexcept nogil:
    lua.pushnil(L)
    lua.setfield(L, -2, name)


cdef void _add_library(State* L, const char* name) noexcept nogil:
    _protect(L)
    lua.setfield(L, -2, name)


cdef void _add_base(State* L) noexcept nogil:
    cdef const char* name = STOCK_GLOBALS
    _open(L, lua.open_base)
    pop(L, 1)
    while name[0]:
        lua.getfield(L, GLOBALS, name)
        lua.setfield(L, -2, name)
        name += strlen(name) + 1
    _override(L, GLOBALS, b"rawget", _rawget)
    _override(L, GLOBALS, b"rawset", _writer)
    _override(L, GLOBALS, b"setmetatable", _writer)
    _override(L, GLOBALS, b"collectgarbage", _collectgarbage)
    lua.getfield(L, GLOBALS, b"next")
    lua.pushcclosure(L, _pairs, 1)
    lua.setfield(L, -2, b"pairs")
    set_function(L, b"pcall", _pcall)
    set_function(L, b"xpcall", _xpcall)
    set_function(L, b"load", _load)
    set_function(L, b"loadstring", _loadstring)
    set_function(L, b"unpack", _unpack)


cdef void _push_coroutine(State* L) noexcept nogil:
    lua.getfield(L, GLOBALS, b"coroutine")
    lua.getfield(L, -1, b"create")
    lua.getfield(L, -2, b"resume")
    lua.pushcclosure(L, _wrap, 2)
    lua.setfield(L, -2, b"wrap")
    _override(L, -1, b"resume", _resume)


cdef void _push_table(State* L) noexcept nogil:
    _open(L, lua.open_table)
    set_function(L, b"insert", _insert)
    set_function(L, b"remove", _remove)
    _override(L, -1, b"sort", _sort)
    _override(L, -1, b"foreach", _with_callback)
    _override(L, -1, b"foreachi", _with_callback)


cdef void _push_string(State* L) noexcept nogil:
    _open(L, lua.open_string)
    _drop(L, b"dump")
    set_function(L, b"rep", _rep)
    add_pattern_functions(L)


cdef void _protect_string_metatable(State* L) noexcept nogil:
    """Let getmetatable("") return a read-only copy, which refers to the read-only `string`."""
    lua.pushstring(L, b"")
    lua.getmetatable(L, -1)
    lua.createtable(L, 0, 1)
    lua.getfield(L, -4, b"string")
    lua.setfield(L, -2, b"__index")
    _add_library(L, b"__metatable")
    pop(L, 2)


cdef void _push_math(State* L) noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    _open(L, lua.open_math)
    _seed(<unsigned short*>lua.newuserdata(L, 3 * sizeof(unsigned short)), <uint32_t>(now.tv_sec ^ now.tv_nsec))
    lua.pushvalue(L, -1)
    lua.pushcclosure(L, _random, 1)
    lua.setfield(L, -3, b"random")
    lua.pushcclosure(L, _randomseed, 1)
    lua.setfield(L, -2, b"randomseed")


cdef void install_sandbox(State* L) noexcept nogil:
    lua.createtable(L, 0, 64)
    lua.insert(L, -2)
    _add_library(L, b"redis")
    lua.getfield(L, -1, b"redis")
    lua.setfield(L, -2, b"server")  # its name in Valkey
    _add_base(L)
    _push_coroutine(L)
    _add_library(L, b"coroutine")
    _push_table(L)
    _add_library(L, b"table")
    _push_string(L)
    _add_library(L, b"string")
    _protect_string_metatable(L)
    _push_math(L)
    _add_library(L, b"math")
    lua.createtable(L, 0, 1)
    set_function(L, b"clock", _clock)
    _add_library(L, b"os")
    push_cjson(L)
    _add_library(L, b"cjson")
    push_cmsgpack(L)
    _add_library(L, b"cmsgpack")
    push_struct(L)
    _add_library(L, b"struct")
    push_bit(L)
    _add_library(L, b"bit")

    lua.createtable(L, 0, 1)
    set_function(L, b"__index", _refuse_unknown_global)
    lua.setmetatable(L, -2)
    lua.pushvalue(L, -1)
    _protect(L)
    lua.pushvalue(L, -1)
    lua.setfield(L, -3, b"_G")
    lua.replace(L, GLOBALS)
