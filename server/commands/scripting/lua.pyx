"""Binds the Lua C API; see lua.pxd."""

from posix.dlfcn cimport RTLD_NOW, dlerror, dlopen, dlsym

import importlib.util
import os

cdef bint loaded = False


cdef int _bind(void* library, void* slot, bytes symbol) except -1:
    cdef void* address = dlsym(library, symbol)
    if address == NULL:
        raise ImportError(f"this build of lupa.lua51 does not export {symbol.decode()}")
    (<void**>slot)[0] = address
    return 0


cdef int load_api() except -1:
    global loaded
    cdef void* library
    if loaded:
        return 0
    spec = importlib.util.find_spec("lupa.lua51")
    if spec is None:
        raise ImportError("this build of lupa has no Lua 5.1")
    path = os.fsencode(spec.origin)
    library = dlopen(path, RTLD_NOW)
    if library == NULL:
        raise ImportError(os.fsdecode(dlerror()))
    _bind(library, &lua.newstate, b"lua_newstate")
    _bind(library, &lua.close, b"lua_close")
    _bind(library, &lua.getallocf, b"lua_getallocf")
    _bind(library, &lua.sethook, b"lua_sethook")
    _bind(library, &lua.gc, b"lua_gc")
    _bind(library, &lua.getstack, b"lua_getstack")
    _bind(library, &lua.getinfo, b"lua_getinfo")
    _bind(library, &lua.load, b"lua_load")
    _bind(library, &lua.call, b"lua_call")
    _bind(library, &lua.pcall, b"lua_pcall")
    _bind(library, &lua.cpcall, b"lua_cpcall")
    _bind(library, &lua.error, b"lua_error")
    _bind(library, &lua.gettop, b"lua_gettop")
    _bind(library, &lua.settop, b"lua_settop")
    _bind(library, &lua.checkstack, b"lua_checkstack")
    _bind(library, &lua.pushvalue, b"lua_pushvalue")
    _bind(library, &lua.insert, b"lua_insert")
    _bind(library, &lua.remove, b"lua_remove")
    _bind(library, &lua.replace, b"lua_replace")
    _bind(library, &lua.type, b"lua_type")
    _bind(library, &lua.type_name, b"lua_typename")
    _bind(library, &lua.isnumber, b"lua_isnumber")
    _bind(library, &lua.isstring, b"lua_isstring")
    _bind(library, &lua.lessthan, b"lua_lessthan")
    _bind(library, &lua.toboolean, b"lua_toboolean")
    _bind(library, &lua.tonumber, b"lua_tonumber")
    _bind(library, &lua.tolstring, b"lua_tolstring")
    _bind(library, &lua.tocfunction, b"lua_tocfunction")
    _bind(library, &lua.tothread, b"lua_tothread")
    _bind(library, &lua.touserdata, b"lua_touserdata")
    _bind(library, &lua.objlen, b"lua_objlen")
    _bind(library, &lua.pushnil, b"lua_pushnil")
    _bind(library, &lua.pushboolean, b"lua_pushboolean")
    _bind(library, &lua.pushnumber, b"lua_pushnumber")
    _bind(library, &lua.pushstring, b"lua_pushstring")
    _bind(library, &lua.pushlstring, b"lua_pushlstring")
    _bind(library, &lua.pushfstring, b"lua_pushfstring")
    _bind(library, &lua.pushcclosure, b"lua_pushcclosure")
    _bind(library, &lua.pushlightuserdata, b"lua_pushlightuserdata")
    _bind(library, &lua.newuserdata, b"lua_newuserdata")
    _bind(library, &lua.concat, b"lua_concat")
    _bind(library, &lua.createtable, b"lua_createtable")
    _bind(library, &lua.gettable, b"lua_gettable")
    _bind(library, &lua.getfield, b"lua_getfield")
    _bind(library, &lua.setfield, b"lua_setfield")
    _bind(library, &lua.rawget, b"lua_rawget")
    _bind(library, &lua.rawset, b"lua_rawset")
    _bind(library, &lua.rawgeti, b"lua_rawgeti")
    _bind(library, &lua.rawseti, b"lua_rawseti")
    _bind(library, &lua.next, b"lua_next")
    _bind(library, &lua.getmetatable, b"lua_getmetatable")
    _bind(library, &lua.setmetatable, b"lua_setmetatable")
    _bind(library, &lua.fail, b"luaL_error")
    _bind(library, &lua.argerror, b"luaL_argerror")
    _bind(library, &lua.where, b"luaL_where")
    _bind(library, &lua.checkany, b"luaL_checkany")
    _bind(library, &lua.checktype, b"luaL_checktype")
    _bind(library, &lua.checknumber, b"luaL_checknumber")
    _bind(library, &lua.checkinteger, b"luaL_checkinteger")
    _bind(library, &lua.optinteger, b"luaL_optinteger")
    _bind(library, &lua.checklstring, b"luaL_checklstring")
    _bind(library, &lua.optlstring, b"luaL_optlstring")
    _bind(library, &lua.buffinit, b"luaL_buffinit")
    _bind(library, &lua.addlstring, b"luaL_addlstring")
    _bind(library, &lua.addvalue, b"luaL_addvalue")
    _bind(library, &lua.pushresult, b"luaL_pushresult")
    _bind(library, &lua.open_base, b"luaopen_base")
    _bind(library, &lua.open_table, b"luaopen_table")
    _bind(library, &lua.open_string, b"luaopen_string")
    _bind(library, &lua.open_math, b"luaopen_math")
    loaded = True
    return 0
