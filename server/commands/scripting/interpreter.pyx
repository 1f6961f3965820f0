"""EVAL, EVALSHA and FCALL; see interpreter.pxd."""

cimport cython
from cpython.ref cimport PyObject
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strstr

from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.state cimport SPACE_SYSTEM, Row
from everwrite.keys.atomic cimport Savepoint, atomic_begin, atomic_end, atomic_mark, atomic_rewind
from everwrite.keys.changes.coalescing cimport coalescing_begin, coalescing_end
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.store_calls cimport StoreCall, reply_disk_fault
from everwrite.server.commands.resp.dispatch cimport Call, client_key
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits, oom_error
from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX, Reply, reply_error, reply_raw
from everwrite.server.commands.scripting.conversions cimport push_tagged, reply_line_part, reply_with_value
from everwrite.server.commands.scripting.limits cimport (
    Abort, Limits, close_state, extend_text, impose, lift, limited_state, limits_of, monotonic_ms, spend,
)
from everwrite.server.commands.scripting.lua cimport (
    GC_COLLECT, REGISTRY, TBOOLEAN, TNIL, TSTRING, TTABLE, UPVALUE_1, Debug, Function, State, c_text, load_api, lua,
    pop, push_slice, raw_field, to_slice,
)
from everwrite.server.commands.scripting.redis_library cimport (
    ENTRY_FLAGS, ENTRY_FUNCTION, ENTRY_NAME, FLAG_ALLOW_OOM, FLAG_LEGACY, FLAG_NO_WRITES, SLOT_REGISTERED, KeyScope,
    Session, push_redis_library, refuse_script,
)
from everwrite.server.commands.scripting.sandbox cimport compile_source, install_sandbox
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, slice_of
from everwrite.util.decimals cimport parse_integer

import logging
from functools import partial

from everwrite.errors import EverwriteError, ReadOnlyError
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.decoding import decode
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.commands.scripting import catalog, headers
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.settings.version import REDIS_VERSION

cdef enum:
    # Registry slots: the real table of globals, and the caches of entries.
    SLOT_GLOBALS = 2
    BY_BODY = 3
    BY_SHA = 4
    BY_FUNCTION = 5


cdef enum:
    # What stays on the main stack.
    HANDLER = 1
    TRAMPOLINE = 2


cdef enum:
    SHA_BYTES = 40
    FIRST_KEY = 3
    CACHED_SCRIPTS_MAX = 2048
    REDUCED_TIME_LIMIT_MS = 30
    LIBRARY_TIME_LIMIT_MS = 500         # as in Redis; no client can stop a library's top level
    KEPT_BUFFER_BYTES = 1 << 16

cdef bytes VERSION_NAME = catalog.VERSION
cdef Slice VERSION = bytes_slice(VERSION_NAME)
cdef const char* NO_SCRIPT = b"NOSCRIPT No matching script. Please use EVAL."
cdef const char* NO_INTERPRETER = b"ERR this server runs no scripts"
cdef const char* BUSY = b"ERR This Redis command is not allowed from script"


# -- in protected mode

cdef int _trampoline(State* L) noexcept nogil:
    cdef Job* job = <Job*>lua.touserdata(L, UPVALUE_1)
    lua.pushlightuserdata(L, job)
    return job.work(L)


cdef int _report_error(State* L) noexcept nogil:
    """The message handler: writes the error reply while the failed frames are still there."""
    cdef Job* job = <Job*>lua.touserdata(L, UPVALUE_1)
    cdef Debug frame
    cdef int level = 1
    if limits_of(L).aborted:
        return 1
    if lua.type(L, 1) != TTABLE:
        if lua.isstring(L, 1):
            lua.pushfstring(L, b"ERR %s", lua.tolstring(L, 1, NULL))
        elif lua.type(L, 1) == TBOOLEAN:
            lua.pushstring(L, b"ERR true" if lua.toboolean(L, 1) else b"ERR false")
        else:
            lua.pushfstring(L, b"ERR %s", lua.type_name(L, lua.type(L, 1)))
    elif raw_field(L, 1, b"err") != TSTRING and not lua.isnumber(L, -1):
        lua.pushstring(L, b"ERR unknown error")
    job.reply.out.size = job.mark
    reply_raw(job.reply, b"-", 1)
    if job.context != NULL:
        reply_line_part(job.reply, c_text(job.context))
    reply_line_part(job.reply, to_slice(L, -1))
    while job.context == NULL and level <= 2 and lua.getstack(L, level, &frame):
        lua.getinfo(L, b"Sl", &frame)
        level += 1
        if frame.what[0] != c'C' or level > 2:
            lua.pushfstring(L, b" script: %s, on %s:%d.", job.label.data, frame.source, frame.currentline)
            reply_line_part(job.reply, to_slice(L, -1))
            break
    reply_raw(job.reply, b"\r\n", 2)
    job.reported = True
    return 1


cdef int _fail(State* L, Job* job, const char* context, Slice message) noexcept nogil:
    job.context = context
    push_tagged(L, b"err", message)
    return lua.error(L)


cdef int _set_up(State* L) noexcept nogil:
    cdef int slot
    push_redis_library(L, (<int*>lua.touserdata(L, 1))[0])
    install_sandbox(L)
    lua.rawseti(L, REGISTRY, SLOT_GLOBALS)
    for slot in range(BY_BODY, BY_FUNCTION + 1):
        lua.createtable(L, 0, 0)
        lua.rawseti(L, REGISTRY, slot)
    return 0


cdef void _push_lower(State* L, Slice name) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    cdef char* lower
    cdef size_t at
    limits.text.size = 0
    lower = extend_text(L, limits, name.size)
    for at in range(name.size):
        lower[at] = name.data[at] | 32 if c'A' <= name.data[at] <= c'Z' else name.data[at]
    lua.pushlstring(L, lower, name.size)


cdef void _push_words(State* L, const Call* call, size_t first, size_t count, bint keys) noexcept nogil:
    cdef size_t index
    lua.createtable(L, <int>count, 0)
    for index in range(count):
        push_slice(L, client_key(call, call.args[first + index]) if keys else call.args[first + index])
        lua.rawseti(L, -2, <int>index + 1)


cdef void _set_arguments(State* L) noexcept nogil:
    """Pop the globals KEYS and ARGV."""
    lua.rawgeti(L, REGISTRY, SLOT_GLOBALS)
    lua.insert(L, -3)
    lua.setfield(L, -3, b"ARGV")
    lua.setfield(L, -2, b"KEYS")
    pop(L, 1)


cdef void _clear_arguments(State* L) noexcept nogil:
    lua.pushnil(L)
    lua.pushnil(L)
    _set_arguments(L)


cdef int _call_entry(State* L) noexcept nogil:
    cdef Job* job = <Job*>lua.touserdata(L, 1)
    cdef Session* session = <Session*>limits_of(L).owner
    cdef size_t first_argument = FIRST_KEY + job.key_count
    cdef int flags, entry = 3
    lua.rawgeti(L, REGISTRY, job.cache)
    if job.cache == BY_BODY:
        push_slice(L, job.name)
    else:
        _push_lower(L, job.name)
    lua.rawget(L, -2)
    job.missing = lua.type(L, entry) == TNIL
    if job.missing:
        return 0
    lua.rawgeti(L, entry, ENTRY_FLAGS)
    flags = <int>lua.tonumber(L, -1)
    if session.read_only and not flags & (FLAG_NO_WRITES | FLAG_LEGACY):
        _fail(L, job, b"", c_text(b"ERR Can not execute a script with write flag using *_ro command."))
    session.read_only |= flags & FLAG_NO_WRITES
    session.call.allows_oom = flags & FLAG_ALLOW_OOM
    if job.call.memory != NULL and not flags & (FLAG_NO_WRITES | FLAG_ALLOW_OOM | FLAG_LEGACY):
        if (<MemoryLimits>job.call.memory).is_full(job.call.database):
            _fail(L, job, b"", c_text(oom_error()))
    lua.rawgeti(L, entry, ENTRY_NAME)
    job.label = to_slice(L, -1)
    lua.rawgeti(L, entry, ENTRY_FUNCTION)
    _push_words(L, job.call, FIRST_KEY, job.key_count, True)
    _push_words(L, job.call, first_argument, job.call.count - first_argument, False)
    if job.cache == BY_FUNCTION:
        _clear_arguments(L)
        lua.call(L, 2, 1)
    else:
        _set_arguments(L)
        lua.call(L, 0, 1)
    if not reply_with_value(L, job.reply, session.reply.protocol == 3):
        refuse_script(L, c_text(
            b"ERR the reply is too large: ask for less at a time" if job.reply.failed
            else b"ERR reached lua stack limit: the reply is nested too deeply"
        ))
    return 0


cdef int _compile_script(State* L) noexcept nogil:
    cdef Job* job = <Job*>lua.touserdata(L, 1)
    if not compile_source(L, job.source, b"@user_script"):
        _fail(L, job, b"ERR Error compiling script (new function): ", to_slice(L, -1))
    return 0


cdef void _cache(State* L, int slot) noexcept nogil:
    """Pop a key, and cache the entry below it."""
    lua.rawgeti(L, REGISTRY, slot)
    lua.insert(L, -2)
    lua.pushvalue(L, -3)
    lua.rawset(L, -3)
    pop(L, 1)


cdef int _cache_script(State* L) noexcept nogil:
    cdef Job* job = <Job*>lua.touserdata(L, 1)
    _compile_script(L)
    lua.createtable(L, ENTRY_FUNCTION, 0)
    lua.insert(L, -2)
    lua.rawseti(L, -2, ENTRY_FUNCTION)
    lua.pushnumber(L, job.flags)
    lua.rawseti(L, -2, ENTRY_FLAGS)
    push_slice(L, job.name)
    lua.rawseti(L, -2, ENTRY_NAME)
    push_slice(L, job.name)
    _cache(L, BY_SHA)
    if job.body.data != NULL:
        push_slice(L, job.body)
        _cache(L, BY_BODY)
    return 0


cdef void _push_registered(State* L) noexcept nogil:
    """Run the top level of a library, and push the array of its entries."""
    cdef Job* job = <Job*>lua.touserdata(L, 1)
    _clear_arguments(L)
    lua.createtable(L, 0, 0)
    lua.pushvalue(L, -1)
    lua.rawseti(L, REGISTRY, SLOT_REGISTERED)
    if not compile_source(L, job.source, b"@user_function"):
        _fail(L, job, b"ERR Error compiling function: ", to_slice(L, -1))
    lua.call(L, 0, 0)
    lua.pushnil(L)
    lua.rawseti(L, REGISTRY, SLOT_REGISTERED)


cdef int _describe_library(State* L) noexcept nogil:
    _push_registered(L)
    if not reply_with_value(L, (<Job*>lua.touserdata(L, 1)).reply, False):
        refuse_script(L, c_text(b"ERR the library registers too much"))
    return 0


cdef int _cache_library(State* L) noexcept nogil:
    """Cache the functions of a library that `job.name` lists, in lower case and enclosed in blanks."""
    cdef Job* job = <Job*>lua.touserdata(L, 1)
    cdef int index
    _push_registered(L)
    for index in range(<int>lua.objlen(L, 2)):
        lua.settop(L, 2)
        lua.rawgeti(L, 2, index + 1)
        lua.rawgeti(L, 3, ENTRY_NAME)
        _push_lower(L, to_slice(L, 4))
        lua.replace(L, 4)
        # Another library may have the same name, from a concurrent load in another region.
        lua.pushfstring(L, b" %s ", lua.tolstring(L, 4, NULL))
        if strstr(<const char*>job.name.data, lua.tolstring(L, 5, NULL)) != NULL:
            pop(L, 1)
            _cache(L, BY_FUNCTION)
        spend(L, limits_of(L), job.name.size)
    return 0


# -- the interpreter

cdef class BusyHandler:
    """Serves clients during a long script. This one lets them wait."""

    cdef bint serve(self, bint is_function, bint wrote) noexcept nogil:
        return False


cdef bint _serve_clients(void* interpreter) noexcept nogil:
    return (<Interpreter>interpreter).busy_handler.serve(
        (<Interpreter>interpreter).job.cache == BY_FUNCTION, (<Interpreter>interpreter).session.wrote
    )


cdef uint64_t _stored_version(Store store) noexcept nogil:
    cdef uint64_t version = 0
    cdef Row row
    if store.keyspace.load(SPACE_SYSTEM, VERSION) == 1:
        # The context, unlike the value, also changes with a concurrent write that loses.
        for row in store.keyspace.head.rows[: store.keyspace.head.size]:
            # A resync can bring the context ahead of the log that has the library.
            version += 2 * row.context + vector_covers(&store.keyspace.applied, row.origin, row.context)
    return version


def _version_of(Store store not None):
    store.lock()
    version = _stored_version(store)
    store.unlock()
    return version


@cython.final
cdef class Interpreter:
    """The Lua state of a node. Lua itself is loaded when the first script arrives.

    A script may run for `time_limit_ms` (0: without limit) and allocate `memory_limit_bytes` beyond its arguments.
    After `busy_threshold_ms` (0: never) other clients get BUSY, and can kill it.
    """

    def __cinit__(self, Store store not None):
        defaults = NodeConfig()
        self.store = store
        self.catalog = catalog.Catalog(store, partial(_version_of, store))
        self.scope = KeyScope()
        self.busy_handler = BusyHandler()
        self.busy_threshold_ms = defaults.busy_reply_threshold_ms
        self.time_limit_ms = defaults.script_time_limit_ms
        self.memory_limit_bytes = defaults.script_memory_bytes
        self.redis_version = int.from_bytes(bytes(map(int, REDIS_VERSION.split("."))), "big")
        self.limits.owner = &self.session
        self.limits.on_busy = _serve_clients
        self.limits.busy_context = <void*>self
        self.session.store = <PyObject*>store
        self.session.reply.out = &self.session.output
        self.session.reply.limit = REPLY_BYTES_MAX

    def __dealloc__(self):
        if self.state != NULL:
            close_state(&self.limits, self.state)
        buffer_free(&self.limits.text)
        buffer_free(&self.session.output)
        buffer_free(&self.session.arguments)
        buffer_free(&self.session.key)
        buffer_free(&self.session.refusal)

    @property
    def memory_bytes(self):
        """The size of the Lua heap."""
        return self.limits.used

    def check_script(self, bytes body not None):
        """Compile a script without keeping it. Raises `CommandError` if it is invalid."""
        source, _ = headers.parse_script(body)
        self._open()
        self.job.source = bytes_slice(source)
        self._perform(_compile_script, b"")

    def functions_of(self, bytes source not None):
        """Run a library without keeping it, and return the functions that it registers. Raises `CommandError`."""
        self._open()
        self.job.source = bytes_slice(source)
        functions = decode(self._perform(_describe_library, b"ERR Error registering functions: "))
        return [catalog.Function(name, flags, description) for name, flags, description, _ in functions]

    def invalidate(self):
        """Drop all compiled code before the next script: the catalog may have changed without its version."""
        self.version = UINT64_MAX
        self.catalog.invalidate()

    # -- running

    cdef void _run(self, Call* call, int cache, bint read_only) noexcept nogil:
        cdef int64_t key_count = 0
        cdef Slice name = call.args[1]
        cdef bint is_number = parse_integer(call.args[2], &key_count)
        if self.busy:
            reply_error(call.reply, BUSY)
        elif self.scope.timed_out and call.depth:
            reply_error(call.reply, b"ERR the script was not run: an earlier one of the transaction exceeded its time "
                        b"limit")
        elif cache == BY_SHA and name.size != SHA_BYTES:
            reply_error(call.reply, NO_SCRIPT)
        elif not is_number and cache == BY_FUNCTION:
            reply_error(call.reply, b"ERR Bad number of keys provided")
        elif not is_number:
            reply_error(call.reply, b"ERR value is not an integer or out of range")
        elif key_count > <int64_t>call.count - FIRST_KEY:
            reply_error(call.reply, b"ERR Number of keys can't be greater than number of args")
        elif key_count < 0:
            reply_error(call.reply, b"ERR Number of keys can't be negative")
        else:
            self._check_version()
            self.session.read_only = read_only
            self.job.missing = self.state == NULL
            if not self.job.missing:
                self._invoke(call, cache, name, key_count)
                if cache == BY_BODY and self.scope.may_repeat and not (self.job.missing or call.aborted):
                    _remember_again(self, name)
            if self.job.missing and self._fetch(call, cache, name):
                self._invoke(call, cache, name, key_count)
                if self.job.missing:
                    # The library registers other functions than when it was loaded.
                    reply_error(call.reply, b"ERR Function not found")
            self._tidy()

    cdef void _invoke(self, Call* call, int cache, Slice name, size_t key_count) noexcept nogil:
        cdef Session* session = &self.session
        cdef Savepoint savepoint
        cdef size_t index, argument_bytes = 0
        cdef int64_t manual_ms = self.store.clock.manual_ms
        # At the top, the dispatcher rolls the group back. A transaction's other commands must stay.
        cdef bint rewinds = call.depth and self.store.keyspace.atomic
        cdef int64_t messages = _staged_messages(call) if rewinds else 0
        if rewinds:
            atomic_mark(self.store.keyspace, &savepoint)
        for index in range(call.count):
            argument_bytes += call.args[index].size + 64
        session.call = call[0]
        session.call.reply = &session.reply
        session.call.internal = session.call.aborted = False
        session.scope = <PyObject*>self.scope
        session.reply.protocol = 2
        session.reply.failed = 0
        session.active = True
        session.wrote = False
        self.job.call = call
        self.job.cache = cache
        self.job.name = name
        self.job.label = c_text(b"?")
        self.job.key_count = key_count
        self.job.context = NULL
        self.job.missing = False
        if cache == BY_FUNCTION:
            self.store.keyspace.lsm.cache.forbid_restart()  # no undo reaches the variables of a library
        # No key expires while a script runs.
        self.store.clock.manual_ms = self.store.clock.now_ms()
        # Notifications and tracking recognize each command's writes by their timestamps.
        if call.observe == NULL:
            coalescing_begin(self.store.keyspace)
        self._protected(_call_entry, call.reply, argument_bytes)
        coalescing_end(self.store.keyspace)
        self.store.clock.manual_ms = manual_ms
        session.active = False
        call.hits = session.call.hits
        call.misses = session.call.misses
        if self.scope.stale and self.limits.aborted == Abort.ABORT_KILLED:
            self.scope.stale, call.aborted = False, True    # it must not start again
        elif self.scope.stale:
            call.aborted = True
            call.reply.out.size = self.job.mark
            reply_error(call.reply, b"TRYAGAIN keys that the script does not declare are changing their leader or "
                        b"home, or are arriving in a resync; nothing was done")
        elif self.limits.aborted and rewinds:
            atomic_rewind(self.store.keyspace, &savepoint)
            _drop_messages(call, messages)
        elif self.limits.aborted:
            call.aborted = True

    cdef bint _fetch(self, Call* call, int cache, Slice name) noexcept with gil:
        """Compile and cache what `name` stands for. False: the error was replied."""
        cdef bytes reply, text = slice_bytes(name)
        try:
            if cache == BY_FUNCTION:
                self._define_library(text.lower())
            elif cache == BY_SHA:
                body = self.catalog.script(text.lower())
                if body is None:
                    raise CommandError(NO_SCRIPT.decode())
                self._define_script(text.lower(), body, False)
            else:
                self._define_script(catalog.sha_of(text), text, True)
                self._remember(text)
            return True
        except CommandError as error:
            reply = encode(error.reply)
        except (EverwriteError, MemoryError) as error:
            if reply_disk_fault(call.reply, error):
                return False
            reply = encode(Error(f"ERR the script could not be loaded: {error!r}"))
        except Exception:
            logging.getLogger("everwrite.scripts").exception("loading a script failed")
            reply = b"-ERR internal error: see the node's log\r\n"
        reply_raw(call.reply, <const char*>reply, len(reply))
        return False

    cdef int _define_script(self, bytes sha, bytes body, bint by_body) except -1:
        source, flags = headers.parse_script(body)
        self._open()
        self.job.source = bytes_slice(source)
        self.job.flags = flags
        self.job.name = bytes_slice(sha)
        self.job.body = bytes_slice(body) if by_body else slice_of(NULL, 0)
        self._perform(_cache_script, b"")
        self.cached_scripts += 1
        return 0

    cdef int _define_library(self, bytes function) except -1:
        source, names = self.catalog.library_of(function)
        self._open()
        self.job.source = bytes_slice(source)
        listed = b" " + b" ".join(names) + b" "
        self.job.name = bytes_slice(listed)
        self._perform(_cache_library, b"ERR Error registering functions: ")
        return 0

    cdef int _remember(self, bytes body) except -1:
        """Store a script that EVAL has sent, if the store takes writes."""
        # In a group of its own otherwise, because a single write would wait for the disk.
        cdef bint groups = not self.store.keyspace.atomic
        if groups and atomic_begin(self.store.keyspace) < 0:
            return 0
        try:
            self.catalog.remember_script(body)
        except ReadOnlyError:
            pass    # the script may only read
        finally:
            if groups:
                atomic_end(self.store.keyspace)
        return 0

    cdef void _check_version(self) noexcept nogil:
        """Drop what was compiled if any node has flushed the scripts or changed a library since."""
        cdef uint64_t version = _stored_version(self.store)
        if version != self.version:
            self.version = version
            self._close()

    # -- the state

    cdef int _open(self) except -1:
        if self.busy:
            raise CommandError(BUSY.decode())
        self._tidy()
        if self.state != NULL:
            return 0
        try:
            load_api()
        except ImportError as error:
            raise CommandError(f"ERR scripting needs the Python package lupa: {error}") from None
        self.state = limited_state(&self.limits)
        if self.state == NULL or lua.cpcall(self.state, _set_up, &self.redis_version):
            self._close()
            raise MemoryError("out of memory")
        lua.pushlightuserdata(self.state, &self.job)
        lua.pushcclosure(self.state, _report_error, 1)
        lua.pushlightuserdata(self.state, &self.job)
        lua.pushcclosure(self.state, _trampoline, 1)
        return 0

    cdef void _close(self) noexcept nogil:
        if self.state != NULL:
            close_state(&self.limits, self.state)
        self.state = NULL
        self.cached_scripts = 0
        self.limits.aborted = Abort.ABORT_NONE

    cdef void _tidy(self) noexcept nogil:
        """Start afresh after an abort, or if what outlives scripts (caches, upvalues of functions) is too large."""
        if self.session.output.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.session.output)
        if self.limits.aborted == Abort.ABORT_REFUSED and self.store.keyspace.lsm.cache.attempt.missed:
            self.limits.aborted = Abort.ABORT_NONE      # routine, and the script is about to run again
        if self.limits.used > self.memory_limit_bytes and not self.limits.aborted:
            lua.cpcall(self.state, _collect, NULL)
        if self.limits.aborted or self.limits.used > self.memory_limit_bytes or (
            self.cached_scripts > CACHED_SCRIPTS_MAX
        ):
            self._close()

    cdef bytes _perform(self, Function work, const char* context):
        """Do a job outside of a script. Returns its reply; raises `CommandError`."""
        cdef Buffer output
        cdef Reply reply
        buffer_init(&output)
        reply.out = &output
        reply.protocol = 2
        reply.failed = 0
        reply.limit = REPLY_BYTES_MAX
        self.job.context = context
        try:
            if self._protected(work, &reply, self.job.source.size):
                return slice_bytes(buffer_slice(&output))
            if self.limits.aborted:
                self._close()
            raise CommandError(slice_bytes(buffer_slice(&output))[1:].decode("utf-8", "replace").removesuffix("\r\n"))
        finally:
            buffer_free(&output)

    cdef bint _protected(self, Function work, Reply* reply, size_t extra_bytes) noexcept nogil:
        """Run `work` under the limits. False: an error was replied."""
        cdef bint failed
        self.job.work = work
        self.job.reply = reply
        self.job.mark = reply.out.size
        self.job.reported = False
        self.busy = True
        self.allowed_ms = self._time_allowed_ms()
        if self.allowed_ms == 0 and (work == _describe_library or work == _cache_library):
            self.allowed_ms = LIBRARY_TIME_LIMIT_MS
        impose(
            &self.limits, self.state, self.allowed_ms, self.busy_threshold_ms if self.session.active else 0,
            self.memory_limit_bytes + extra_bytes,
        )
        lua.pushvalue(self.state, TRAMPOLINE)
        failed = lua.pcall(self.state, 0, 0, HANDLER) != 0 or self.limits.aborted
        lua.settop(self.state, TRAMPOLINE)
        lift(&self.limits)
        self.busy = False
        if failed and (self.limits.aborted or not self.job.reported):
            self._report_abort()
        return not failed

    cdef int64_t _time_allowed_ms(self) noexcept nogil:
        """The time limit. After a runaway script it recovers gradually, so that a series does not stall the node."""
        if self.timed_out_ms == 0:
            return self.time_limit_ms
        return min(self.time_limit_ms, max(monotonic_ms() - self.timed_out_ms, <int64_t>REDUCED_TIME_LIMIT_MS))

    cdef void _report_abort(self) noexcept nogil:
        cdef Reply* reply = self.job.reply
        cdef char text[128]
        reply.out.size = self.job.mark
        reply.failed = 0
        reply_raw(reply, b"-", 1)
        if self.limits.aborted == Abort.ABORT_KILLED and not self.session.wrote:
            reply_line_part(reply, c_text(b"ERR Script killed by user with SCRIPT KILL... script: "))
            reply_line_part(reply, self.job.label)
            reply_raw(reply, b"\r\n", 2)
            return
        if self.limits.aborted == Abort.ABORT_KILLED:
            reply_line_part(reply, c_text(b"ERR the script was stopped by SHUTDOWN NOSAVE"))
        elif self.limits.aborted == Abort.ABORT_TIME and self.time_limit_ms == 0:
            snprintf(text, sizeof(text), b"ERR FUNCTION LOAD timeout: the top level of a library may run for %d ms",
                     <int>LIBRARY_TIME_LIMIT_MS)
            reply_line_part(reply, c_text(text))
        elif self.limits.aborted == Abort.ABORT_TIME:
            snprintf(text, sizeof(text), b"ERR the script exceeded its time limit of %lld ms (script_time_limit_ms",
                     <long long>self.allowed_ms)
            reply_line_part(reply, c_text(text))
            reply_line_part(reply, c_text(
                b")" if self.allowed_ms == self.time_limit_ms else b", reduced because another script just exceeded it)"
            ))
            self.timed_out_ms = monotonic_ms()
            self.scope.timed_out = True
        elif self.limits.aborted == Abort.ABORT_MEMORY:
            snprintf(text, sizeof(text), b"ERR the script exceeded its memory limit of %zu bytes (script_memory_bytes)",
                     self.memory_limit_bytes)
            reply_line_part(reply, c_text(text))
        elif self.limits.aborted == Abort.ABORT_REFUSED:
            reply_line_part(reply, buffer_slice(&self.session.refusal))
        else:
            # No room was left for the message handler.
            self.limits.aborted = Abort.ABORT_REFUSED
            reply_line_part(reply, c_text(b"ERR the script overflowed the stack"))
        reply_line_part(reply, c_text(b"; its writes were rolled back"))
        reply_raw(reply, b"\r\n", 2)


cdef int _collect(State* L) noexcept nogil:
    _clear_arguments(L)
    lua.gc(L, GC_COLLECT, 0)
    return 0


cdef int64_t _staged_messages(const Call* call) noexcept with gil:
    """A mark among the messages and keyspace events that wait for the end of the outermost command."""
    pubsub = getattr(<object>call.host, "pubsub", None) if call.host != NULL else None
    return -1 if pubsub is None else pubsub.mark()


cdef void _drop_messages(const Call* call, int64_t mark) noexcept with gil:
    if mark >= 0:
        (<object>call.host).pubsub.truncate(mark)


cdef void _remember_again(Interpreter interpreter, Slice body) noexcept with gil:
    try:
        interpreter._remember(slice_bytes(body))
    except (EverwriteError, MemoryError):
        pass    # the script has run, and its copy is only a cache


cdef inline void _handle(Call* call, int cache, bint read_only) noexcept nogil:
    if call.scripts == NULL:
        reply_error(call.reply, NO_INTERPRETER)
    else:
        (<Interpreter>call.scripts)._run(call, cache, read_only)


cdef void run_eval(Store store, Call* call) noexcept nogil:
    _handle(call, BY_BODY, False)


cdef void run_eval_ro(Store store, Call* call) noexcept nogil:
    _handle(call, BY_BODY, True)


cdef void run_evalsha(Store store, Call* call) noexcept nogil:
    _handle(call, BY_SHA, False)


cdef void run_evalsha_ro(Store store, Call* call) noexcept nogil:
    _handle(call, BY_SHA, True)


cdef void run_fcall(Store store, Call* call) noexcept nogil:
    _handle(call, BY_FUNCTION, False)


cdef void run_fcall_ro(Store store, Call* call) noexcept nogil:
    _handle(call, BY_FUNCTION, True)


def interpreter_of(StoreCall call not None):
    """The interpreter of the node that runs a command. Raises `CommandError` if it has none."""
    if call.live().scripts == NULL:
        raise CommandError(NO_INTERPRETER.decode())
    return <Interpreter>call.live().scripts
