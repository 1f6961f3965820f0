"""The C API of the Lua 5.1 that `lupa` ships.

Calling it directly keeps Python objects out of Lua states, and needs no GIL.
Lua raises errors with longjmp. A function that can be unwound must not hold the GIL, a Python object or heap memory.
"""

from libc.stddef cimport ptrdiff_t
from libc.string cimport strlen

from everwrite.util.coding cimport Slice, slice_of


cdef enum:
    MULTRET = -1
    REGISTRY = -10000
    GLOBALS = -10002
    UPVALUE_1 = -10003
    UPVALUE_2 = -10004
    UPVALUE_3 = -10005
    MASK_COUNT = 8
    GC_COLLECT = 2


cdef enum:
    TNONE = -1
    TNIL = 0
    TBOOLEAN = 1
    TLIGHTUSERDATA = 2
    TNUMBER = 3
    TSTRING = 4
    TTABLE = 5
    TFUNCTION = 6


cdef struct State:
    char opaque


cdef struct Debug:
    # lua_Debug
    int event
    const char* name
    const char* namewhat
    const char* what
    const char* source
    int currentline
    int nups
    int linedefined
    int lastlinedefined
    char short_src[60]
    int frame


cdef struct StringBuilder:
    # luaL_Buffer, with room for the largest BUFSIZ of a C library.
    char* at
    int level
    State* state
    char data[8192]


ctypedef int (*Function)(State* L) noexcept nogil
ctypedef void (*Hook)(State* L, Debug* frame) noexcept nogil
ctypedef void* (*Allocator)(void* context, void* block, size_t old_size, size_t size) noexcept nogil
ctypedef const char* (*ChunkReader)(State* L, void* context, size_t* size) noexcept nogil


cdef struct Api:
    State* (*newstate)(Allocator allocate, void* context) noexcept nogil
    void (*close)(State* L) noexcept nogil
    Allocator (*getallocf)(State* L, void** context) noexcept nogil
    int (*sethook)(State* L, Hook hook, int mask, int count) noexcept nogil
    int (*gc)(State* L, int what, int data) noexcept nogil
    int (*getstack)(State* L, int level, Debug* frame) noexcept nogil
    int (*getinfo)(State* L, const char* what, Debug* frame) noexcept nogil
    int (*load)(State* L, ChunkReader read, void* context, const char* name) noexcept nogil
    void (*call)(State* L, int arguments, int results) noexcept nogil
    int (*pcall)(State* L, int arguments, int results, int handler) noexcept nogil
    int (*cpcall)(State* L, Function function, void* context) noexcept nogil
    int (*error)(State* L) noexcept nogil
    int (*gettop)(State* L) noexcept nogil
    void (*settop)(State* L, int index) noexcept nogil
    int (*checkstack)(State* L, int extra) noexcept nogil
    void (*pushvalue)(State* L, int index) noexcept nogil
    void (*insert)(State* L, int index) noexcept nogil
    void (*remove)(State* L, int index) noexcept nogil
    void (*replace)(State* L, int index) noexcept nogil
    int (*type)(State* L, int index) noexcept nogil
    const char* (*type_name)(State* L, int kind) noexcept nogil
    int (*isnumber)(State* L, int index) noexcept nogil
    int (*isstring)(State* L, int index) noexcept nogil
    int (*lessthan)(State* L, int left, int right) noexcept nogil
    int (*toboolean)(State* L, int index) noexcept nogil
    double (*tonumber)(State* L, int index) noexcept nogil
    const char* (*tolstring)(State* L, int index, size_t* size) noexcept nogil
    Function (*tocfunction)(State* L, int index) noexcept nogil
    State* (*tothread)(State* L, int index) noexcept nogil
    void* (*touserdata)(State* L, int index) noexcept nogil
    size_t (*objlen)(State* L, int index) noexcept nogil
    void (*pushnil)(State* L) noexcept nogil
    void (*pushboolean)(State* L, int value) noexcept nogil
    void (*pushnumber)(State* L, double value) noexcept nogil
    void (*pushstring)(State* L, const char* text) noexcept nogil
    void (*pushlstring)(State* L, const char* data, size_t size) noexcept nogil
    const char* (*pushfstring)(State* L, const char* text, ...) noexcept nogil
    void (*pushcclosure)(State* L, Function function, int upvalues) noexcept nogil
    void (*pushlightuserdata)(State* L, void* pointer) noexcept nogil
    void* (*newuserdata)(State* L, size_t size) noexcept nogil
    void (*concat)(State* L, int count) noexcept nogil
    void (*createtable)(State* L, int items, int fields) noexcept nogil
    void (*gettable)(State* L, int index) noexcept nogil
    void (*getfield)(State* L, int index, const char* name) noexcept nogil
    void (*setfield)(State* L, int index, const char* name) noexcept nogil
    void (*rawget)(State* L, int index) noexcept nogil
    void (*rawset)(State* L, int index) noexcept nogil
    void (*rawgeti)(State* L, int index, int position) noexcept nogil
    void (*rawseti)(State* L, int index, int position) noexcept nogil
    int (*next)(State* L, int index) noexcept nogil
    int (*getmetatable)(State* L, int index) noexcept nogil
    int (*setmetatable)(State* L, int index) noexcept nogil
    int (*fail)(State* L, const char* text, ...) noexcept nogil
    int (*argerror)(State* L, int argument, const char* message) noexcept nogil
    void (*where)(State* L, int level) noexcept nogil
    void (*checkany)(State* L, int argument) noexcept nogil
    void (*checktype)(State* L, int argument, int kind) noexcept nogil
    double (*checknumber)(State* L, int argument) noexcept nogil
    ptrdiff_t (*checkinteger)(State* L, int argument) noexcept nogil
    ptrdiff_t (*optinteger)(State* L, int argument, ptrdiff_t fallback) noexcept nogil
    const char* (*checklstring)(State* L, int argument, size_t* size) noexcept nogil
    const char* (*optlstring)(State* L, int argument, const char* fallback, size_t* size) noexcept nogil
    void (*buffinit)(State* L, StringBuilder* builder) noexcept nogil
    void (*addlstring)(StringBuilder* builder, const char* data, size_t size) noexcept nogil
    void (*addvalue)(StringBuilder* builder) noexcept nogil
    void (*pushresult)(StringBuilder* builder) noexcept nogil
    int (*open_base)(State* L) noexcept nogil
    int (*open_table)(State* L) noexcept nogil
    int (*open_string)(State* L) noexcept nogil
    int (*open_math)(State* L) noexcept nogil


cdef Api lua

# Fill `lua`, once. Raises ImportError if lupa is missing or does not export the API.
cdef int load_api() except -1


cdef inline void pop(State* L, int count) noexcept nogil:
    lua.settop(L, -count - 1)


cdef inline void push_slice(State* L, Slice text) noexcept nogil:
    lua.pushlstring(L, <const char*>text.data if text.size else <const char*>b"", text.size)


cdef inline Slice c_text(const char* text) noexcept nogil:
    return slice_of(text, strlen(text))


cdef inline Slice to_slice(State* L, int index) noexcept nogil:
    """A string, or a number converted in place. Valid while it is on the stack, and followed by a NUL."""
    cdef size_t size = 0
    cdef const char* data = lua.tolstring(L, index, &size)
    return slice_of(data, size)


cdef inline Slice check_slice(State* L, int argument) noexcept nogil:
    cdef size_t size = 0
    cdef const char* data = lua.checklstring(L, argument, &size)
    return slice_of(data, size)


cdef inline int raw_field(State* L, int index, const char* name) noexcept nogil:
    """Push a field of the table at an absolute index, without metamethods. Returns its type."""
    lua.pushstring(L, name)
    lua.rawget(L, index)
    return lua.type(L, -1)


cdef inline void set_function(State* L, const char* name, Function function) noexcept nogil:
    """Add a function to the table on top of the stack."""
    lua.pushcclosure(L, function, 0)
    lua.setfield(L, -2, name)


cdef inline void set_string(State* L, const char* name, const char* value) noexcept nogil:
    lua.pushstring(L, value)
    lua.setfield(L, -2, name)


cdef inline void set_number(State* L, const char* name, double value) noexcept nogil:
    lua.pushnumber(L, value)
    lua.setfield(L, -2, name)
