"""The `redis` library; see redis_library.pxd."""

from libc.math cimport fabs, floor
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcmp, memcpy, strcasecmp, strlen
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from everwrite.crdt.databases cimport DATABASES
from everwrite.replica.store cimport Store
from everwrite.server.commands.auth.policy cimport ALLOWED, Policy
from everwrite.server.commands.handlers.key_listing cimport ALL_DATABASES
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, Call, Command, KeyWalk, arity_fits, command_of, keys_begin, keys_next, put_stored_key,
    run_nested, selected_id,
)
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport (
    DOUBLE_BYTES_MAX, Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_ok, reply_raw, write_double,
)
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.server.commands.scripting.conversions cimport push_reply, push_tagged
from everwrite.server.commands.scripting.limits cimport (
    Abort, Limits, abort_script, check_limits, limits_of, put_text, spend,
)
from everwrite.server.commands.scripting.lua cimport (
    REGISTRY, TFUNCTION, TNIL, TNUMBER, TSTRING, TTABLE, State, c_text, lua, pop, push_slice, raw_field, set_function,
    set_number, to_slice,
)
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, buffer_reserve, buffer_slice, put_bytes, slice_of
from everwrite.util.decimals cimport parse_integer, write_decimal

import hashlib
import logging

from everwrite.server.commands.resp.resp import encode

cdef enum:
    FLAG_COUNT = 5
    LOG_BYTES_MAX = 1024
    REPLICATE_ALL = 3

cdef const char* flag_names[FLAG_COUNT]
flag_names[:] = [b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"]

# The flags of scripts and functions, by bit.
FLAG_NAMES = tuple([flag_names[bit].decode() for bit in range(FLAG_COUNT)])
LEGACY = FLAG_LEGACY


cdef class KeyScope:
    """Decides which keys a script may use. This one allows all."""

    cdef bint is_open(self) noexcept nogil:
        return True

    cdef const char* refusal(self, Slice key, const Command* command, const Slice* args, size_t count) noexcept nogil:
        return NULL

    cdef void use_all(self, int database) noexcept nogil:
        pass

    cdef void note_session(self, Slice key, bint changed) noexcept nogil:
        pass


cdef inline Session* _session(State* L) noexcept nogil:
    return <Session*>limits_of(L).owner


cdef int _return_error(State* L, const char* text) noexcept nogil:
    push_tagged(L, b"err", c_text(text))
    return 1


cdef int _raise(State* L, const char* text) noexcept nogil:
    _return_error(L, text)
    return lua.error(L)


cdef int refuse_script(State* L, Slice error) noexcept nogil:
    cdef Session* session = _session(L)
    session.refusal.size = 0
    if put_bytes(&session.refusal, error.data, error.size) < 0:
        return abort_script(L, Abort.ABORT_MEMORY)
    return abort_script(L, Abort.ABORT_REFUSED)


cdef Session* _running(State* L, const char* function) noexcept nogil:
    """The session, for a function that the top level of a library does not have."""
    cdef Session* session = _session(L)
    if not session.active:
        lua.fail(L, b"Script attempted to access nonexistent global variable '%s'", function)
    return session


# -- commands

cdef const char* _collect_arguments(State* L, Session* session) noexcept nogil:
    """Fill `session.arguments` from the stack. Returns an error, or NULL."""
    cdef int index, kind, count = lua.gettop(L)
    cdef uint8_t digits[DOUBLE_BYTES_MAX]
    cdef double number
    if count == 0:
        return b"ERR Please specify at least one argument for this redis lib call"
    if buffer_reserve(&session.arguments, count * sizeof(Slice)) < 0:
        abort_script(L, Abort.ABORT_MEMORY)
    for index in range(1, count + 1):
        kind = lua.type(L, index)
        if kind == TNUMBER:
            # Lua's own conversion keeps only 14 digits.
            number = lua.tonumber(L, index)
            if fabs(number) <= 4611686018427387904.0 and number == floor(number):
                push_slice(L, slice_of(digits, write_decimal(digits, <int64_t>number)))
            else:
                push_slice(L, slice_of(digits, write_double(digits, number)))
            lua.replace(L, index)
        elif kind != TSTRING:
            return b"ERR Lua redis lib command arguments must be strings or integers"
        (<Slice*>session.arguments.data)[index - 1] = to_slice(L, index)
    return NULL


cdef void _check_keys(State* L, Session* session, const Command* command, size_t count) noexcept nogil:
    cdef const Slice* args = <Slice*>session.arguments.data
    cdef KeyWalk walk = keys_begin(command, args, count)
    cdef const char* error
    cdef Slice name
    cdef bint leaves
    if command.spec_count == 0 and command.family <= FAMILY_WRITE:
        name = (<Slice*>session.arguments.data)[0]
        leaves = is_word(name, b"FLUSHALL") or is_word(name, b"SWAPDB")
        (<KeyScope>session.scope).use_all(<int>ALL_DATABASES if leaves else session.call.database)
    while keys_next(&walk) and walk.position:
        spend(L, limits_of(L), 64 + walk.key.size)
        session.key.size = 0
        if put_stored_key(&session.key, session.call.databases, session.call.database, walk.key):
            abort_script(L, Abort.ABORT_MEMORY)
        error = (<KeyScope>session.scope).refusal(buffer_slice(&session.key), command, args, count)
        if error != NULL:
            refuse_script(L, c_text(error))


cdef void _note_session_keys(
    State* L, Session* session, const Command* command, size_t count, bint changed
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, <Slice*>session.arguments.data, count)
    if session.call.aborted or session.reply.failed or session.output.data[0] == c'-':
        return
    while keys_next(&walk) and walk.position:
        session.key.size = 0
        if put_stored_key(&session.key, session.call.databases, session.call.database, walk.key):
            abort_script(L, Abort.ABORT_MEMORY)
        (<KeyScope>session.scope).note_session(buffer_slice(&session.key), changed and command.family == FAMILY_WRITE)


cdef bint _authorize(Session* session, const Command* command, size_t count) noexcept nogil:
    """The ACL check of a command that `run_nested` does not run. False: the error was replied."""
    cdef Call inner
    if session.call.user.size == 0:
        return True
    inner = session.call
    inner.args = <Slice*>session.arguments.data
    inner.count = count
    return inner.authorize(inner.policy, command, &inner)


cdef void _reply_time(Reply* reply) noexcept nogil:
    cdef timespec now
    cdef uint8_t digits[24]
    clock_gettime(CLOCK_REALTIME, &now)
    reply_array(reply, 2)
    reply_bulk(reply, slice_of(digits, write_decimal(digits, now.tv_sec)))
    reply_bulk(reply, slice_of(digits, write_decimal(digits, now.tv_nsec // 1000)))


cdef void _select(Session* session, Slice argument) noexcept nogil:
    cdef int64_t number = 0
    if not integer_argument(&session.reply, argument, &number):
        return
    if not 0 <= number < DATABASES:
        reply_error(&session.reply, b"ERR DB index is out of range")
    else:
        session.call.database = selected_id(&session.call, <int>number)
        reply_ok(&session.reply)


cdef void _reply_wait(Reply* reply, const Slice* args) noexcept nogil:
    """A script cannot wait, and its writes have not left this node."""
    cdef int64_t number = 0
    if not integer_argument(reply, args[1], &number):
        return
    if not parse_integer(args[2], &number):
        reply_error(reply, b"ERR timeout is not an integer or out of range")
    elif number < 0:
        reply_error(reply, b"ERR timeout is negative")
    else:
        reply_integer(reply, 0)


cdef void _reply_info(Session* session, const Slice* args, size_t count) noexcept with gil:
    cdef bytes reply
    cdef size_t i
    try:
        words = [slice_bytes(args[i]) for i in range(count)]
        reply = encode((<object>session.call.host).control.info(words), session.reply.protocol)
        reply_raw(&session.reply, <const char*>reply, len(reply))
    except Exception:
        logging.getLogger("everwrite.scripts").exception("INFO failed in a script")
        reply_error(&session.reply, b"ERR internal error: see the node's log")


cdef const char* _dispatch(State* L, Session* session) noexcept nogil:
    """Run the command on the stack into `session.output`. Returns an error instead, or NULL."""
    cdef const char* error = _collect_arguments(L, session)
    cdef const Slice* args = <Slice*>session.arguments.data
    cdef size_t count = lua.gettop(L)
    cdef const Command* command
    cdef uint64_t before
    if error != NULL:
        return error
    command = command_of(args, count)
    if command == NULL:
        return b"ERR Unknown Redis command called from script"
    if not arity_fits(command, count):
        return b"ERR Wrong number of args calling Redis command from script"
    if session.read_only and not command.noscript and (
        command.family == FAMILY_WRITE or is_word(args[0], b"PUBLISH") or is_word(args[0], b"SPUBLISH")
    ):
        return b"ERR Write commands are not allowed from read-only scripts."
    session.output.size = 0
    if not command.keyed and is_word(args[0], b"TIME"):
        if _authorize(session, command, count):
            _reply_time(&session.reply)
    elif not command.keyed and is_word(args[0], b"SELECT"):
        if _authorize(session, command, count):
            _select(session, args[1])
    elif not command.keyed and is_word(args[0], b"WAIT"):
        if _authorize(session, command, count):
            _reply_wait(&session.reply, args)
    elif not command.keyed and is_word(args[0], b"INFO") and session.call.host != NULL:
        if _authorize(session, command, count):
            _reply_info(session, args, count)
    elif command.noscript or command.run == NULL:
        return b"ERR This Redis command is not allowed from script"
    else:
        if not (<KeyScope>session.scope).is_open():
            _check_keys(L, session, command, count)
        session.wrote |= command.family == FAMILY_WRITE
        before = (<Store>session.store).keyspace.last_timestamp()
        run_nested(<Store>session.store, &session.call, args, count)
        if (<KeyScope>session.scope).in_session:
            _note_session_keys(L, session, command, count, (<Store>session.store).keyspace.last_timestamp() != before)
    if session.reply.failed:
        abort_script(L, Abort.ABORT_MEMORY)
    if session.call.aborted:
        # The command has failed half-way.
        refuse_script(L, slice_of(session.output.data + 1, session.output.size - 3))
    if session.output.size > 8 and memcmp(session.output.data, b"-NOPERM ", 8) == 0:
        session.output.data[session.output.size - 2] = 0
        return lua.pushfstring(L, b"ERR ACL failure in script: %s", session.output.data + 8)
    if command.family == FAMILY_WRITE and (session.output.size < 5 or memcmp(session.output.data, b"-OOM ", 5)):
        # As in Redis, only the first write is refused for maxmemory, even if it has changed nothing.
        session.call.allows_oom = True
    return NULL


cdef bint _run_command(State* L, const char* function) noexcept nogil:
    """Run the command on the stack and push its reply. False: that is an error."""
    cdef Session* session = _running(L, function)
    cdef const char* error
    # Before the command, not after it: a script whose only command is slow has not run away.
    check_limits(L, limits_of(L))
    error = _dispatch(L, session)
    if error != NULL:
        _return_error(L, error)
        return False
    push_reply(L, session.output.data)
    return session.output.data[0] != c'-'


cdef int _call(State* L) noexcept nogil:
    return 1 if _run_command(L, b"call") else lua.error(L)


cdef int _redis_pcall(State* L) noexcept nogil:
    _run_command(L, b"pcall")
    return 1


cdef int _acl_check_cmd(State* L) noexcept nogil:
    cdef Session* session = _running(L, b"acl_check_cmd")
    cdef const char* error = _collect_arguments(L, session)
    cdef const Slice* args = <Slice*>session.arguments.data
    cdef size_t count = lua.gettop(L)
    cdef const Command* command
    if error != NULL:
        _raise(L, error)
    command = command_of(args, count)
    if command == NULL:
        _raise(L, b"ERR Invalid command passed to redis.acl_check_cmd()")
    if not arity_fits(command, count):
        _raise(L, b"ERR Wrong number of args for redis.acl_check_cmd()")
    denial = (<Policy>session.call.policy).judge(session.call.user, session.call.database, command, args, count)
    lua.pushboolean(L, denial.verdict == ALLOWED)
    return 1


cdef int _setresp(State* L) noexcept nogil:
    cdef Session* session = _running(L, b"setresp")
    if lua.gettop(L) != 1:
        _raise(L, b"ERR redis.setresp() requires one argument.")
    if not 2 <= lua.tonumber(L, 1) < 4:
        _raise(L, b"ERR RESP version must be 2 or 3.")
    session.reply.protocol = <int>lua.tonumber(L, 1)
    return 0


cdef int _set_repl(State* L) noexcept nogil:
    """Only checks its argument: replicas that missed a write would never converge."""
    _running(L, b"set_repl")
    if lua.gettop(L) != 1:
        _raise(L, b"ERR redis.set_repl() requires one argument.")
    if not 0 <= lua.tonumber(L, 1) < REPLICATE_ALL + 1:
        _raise(L, b"ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
    return 0


cdef int _replicate_commands(State* L) noexcept nogil:
    lua.pushboolean(L, True)
    return 1


cdef int _breakpoint(State* L) noexcept nogil:
    lua.pushboolean(L, False)
    return 1


cdef int _debug(State* L) noexcept nogil:
    return 0


# -- helpers

cdef int _status_reply(State* L) noexcept nogil:
    if lua.gettop(L) != 1 or lua.type(L, 1) != TSTRING:
        return _return_error(L, b"ERR wrong number or type of arguments")
    push_tagged(L, b"ok", to_slice(L, 1))
    return 1


cdef int _error_reply(State* L) noexcept nogil:
    """The first word is the error's code; a single word gets the code ERR."""
    cdef Limits* limits = limits_of(L)
    cdef const char* start
    cdef const char* message
    cdef Slice rest
    if lua.gettop(L) != 1 or lua.type(L, 1) != TSTRING:
        return _return_error(L, b"ERR wrong number or type of arguments")
    start = lua.tolstring(L, 1, NULL)
    start += start[0] == c'-'
    message = <const char*>memchr(start, c' ', strlen(start))
    limits.text.size = 0
    if message == NULL:
        put_text(L, limits, b"ERR ", 4)
        rest = c_text(start)
    else:
        put_text(L, limits, start, message + 1 - start)
        rest = c_text(message + 1)
    while rest.size and rest.data[0] in (c'\r', c'\n'):
        rest = slice_of(rest.data + 1, rest.size - 1)
    while rest.size and rest.data[rest.size - 1] in (c'\r', c'\n'):
        rest.size -= 1
    put_text(L, limits, rest.data, rest.size)
    push_tagged(L, b"err", buffer_slice(&limits.text))
    return 1


cdef bint _hash(Slice text, char* digest) noexcept with gil:
    cdef bytes digits = hashlib.sha1(slice_bytes(text), usedforsecurity=False).hexdigest().encode()
    memcpy(digest, <const char*>digits, 40)
    return True


cdef int _sha1hex(State* L) noexcept nogil:
    cdef char digest[40]
    if lua.gettop(L) != 1:
        _raise(L, b"ERR wrong number of arguments")
    if not _hash(to_slice(L, 1) if lua.isstring(L, 1) else c_text(b""), digest):
        abort_script(L, Abort.ABORT_MEMORY)
    check_limits(L, limits_of(L))
    lua.pushlstring(L, digest, 40)
    return 1


cdef void _write_log(int level, Slice text) noexcept with gil:
    logging.getLogger("everwrite.scripts").log(
        (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)[level],
        "script: %r",
        slice_bytes(text).decode("utf-8", "replace"),
    )


cdef int _log(State* L) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    cdef Slice word
    cdef int index
    if lua.gettop(L) < 2:
        _raise(L, b"ERR redis.log() requires two arguments or more.")
    if not lua.isnumber(L, 1):
        _raise(L, b"ERR First argument must be a number (log level).")
    if not 0 <= lua.tonumber(L, 1) < 4:
        _raise(L, b"ERR Invalid log level.")
    limits.text.size = 0
    for index in range(2, lua.gettop(L) + 1):
        if lua.isstring(L, index) and limits.text.size < LOG_BYTES_MAX:
            word = to_slice(L, index)
            put_text(L, limits, b" ", index > 2)
            put_text(L, limits, word.data, min(word.size, LOG_BYTES_MAX - limits.text.size))
    (<Store>_session(L).store).keyspace.lsm.cache.forbid_restart()
    _write_log(<int>lua.tonumber(L, 1), buffer_slice(&limits.text))
    check_limits(L, limits)
    return 0


# -- registering functions. The arguments are brought to the stack positions of an entry's fields.

cdef int _parse_flags(State* L) noexcept nogil:
    """The bits of the array of flag names on top of the stack."""
    cdef int bit, index = 1, flags = 0
    lua.rawgeti(L, -1, index)
    while lua.type(L, -1) != TNIL:
        bit = 0 if lua.isstring(L, -1) else FLAG_COUNT
        while bit < FLAG_COUNT and strcasecmp(lua.tolstring(L, -1, NULL), flag_names[bit]):
            bit += 1
        if bit == FLAG_COUNT:
            _raise(L, b"ERR unknown flag given")
        flags |= 1 << bit
        index += 1
        pop(L, 1)
        lua.rawgeti(L, -1, index)
    pop(L, 1)
    return flags


cdef void _take_named_argument(State* L) noexcept nogil:
    """Pop a value, whose name is below it, into its position."""
    cdef const char* name = lua.tolstring(L, -2, NULL) if lua.type(L, -2) == TSTRING else NULL
    if name == NULL:
        _raise(L, b"ERR named argument key given to redis.register_function is not a string")
    if strcasecmp(name, b"function_name") == 0:
        if not lua.isstring(L, -1):
            _raise(L, b"ERR function_name argument given to redis.register_function must be a string")
        lua.replace(L, ENTRY_NAME)
    elif strcasecmp(name, b"description") == 0:
        if not lua.isstring(L, -1):
            _raise(L, b"ERR description argument given to redis.register_function must be a string")
        to_slice(L, -1)
        lua.replace(L, ENTRY_DESCRIPTION)
    elif strcasecmp(name, b"callback") == 0:
        if lua.type(L, -1) != TFUNCTION:
            _raise(L, b"ERR callback argument given to redis.register_function must be a function")
        lua.replace(L, ENTRY_FUNCTION)
    elif strcasecmp(name, b"flags") == 0:
        if lua.type(L, -1) != TTABLE:
            _raise(L, b"ERR flags argument to redis.register_function must be a table representing function flags")
        lua.pushnumber(L, _parse_flags(L))
        lua.replace(L, ENTRY_FLAGS)
        pop(L, 1)
    else:
        _raise(L, b"ERR unknown argument given to redis.register_function")


cdef void _arrange_arguments(State* L) noexcept nogil:
    cdef bint named = lua.gettop(L) == 1
    if named and lua.type(L, 1) != TTABLE:
        _raise(L, b"ERR calling redis.register_function with a single argument is only applicable to Lua table "
               b"(representing named arguments).")
    if named:
        lua.pushnil(L)
        lua.insert(L, 1)
    elif lua.gettop(L) != 2:
        _raise(L, b"ERR wrong number of arguments to redis.register_function")
    elif not lua.isstring(L, 1):
        _raise(L, b"ERR first argument to redis.register_function must be a string")
    elif lua.type(L, 2) != TFUNCTION:
        _raise(L, b"ERR second argument to redis.register_function must be a function")
    lua.pushnumber(L, 0)
    lua.insert(L, ENTRY_FLAGS)
    lua.pushboolean(L, False)
    lua.insert(L, ENTRY_DESCRIPTION)
    if not named:
        return
    lua.pushnil(L)
    lua.insert(L, ENTRY_FUNCTION)
    lua.pushnil(L)
    while lua.next(L, ENTRY_FUNCTION + 1):
        _take_named_argument(L)
    pop(L, 1)
    if lua.type(L, ENTRY_NAME) == TNIL:
        _raise(L, b"ERR redis.register_function must get a function name argument")
    if lua.type(L, ENTRY_FUNCTION) == TNIL:
        _raise(L, b"ERR redis.register_function must get a callback argument")


cdef bint _is_identifier(Slice name) noexcept nogil:
    cdef size_t at
    for at in range(name.size):
        if not (c'a' <= name.data[at] | 32 <= c'z' or c'0' <= name.data[at] <= c'9' or name.data[at] == c'_'):
            return False
    return name.size > 0


cdef int _register_function(State* L) noexcept nogil:
    cdef int field, registered = ENTRY_FUNCTION + 1
    cdef const char* name
    if _session(L).active:
        _raise(L, b"ERR redis.register_function can only be called on FUNCTION LOAD command")
    _arrange_arguments(L)
    if not _is_identifier(to_slice(L, ENTRY_NAME)):
        _raise(L, b"ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one "
               b"character long")
    name = lua.tolstring(L, ENTRY_NAME, NULL)
    lua.rawgeti(L, REGISTRY, SLOT_REGISTERED)
    # With a prefix, because fields such as `err` and `map` would keep the table from being converted as an array.
    name = lua.pushfstring(L, b":%s", name)
    if raw_field(L, registered, name) != TNIL:
        _raise(L, b"ERR Function already exists in the library")
    lua.createtable(L, ENTRY_FUNCTION, 0)
    for field in range(1, ENTRY_FUNCTION + 1):
        lua.pushvalue(L, field)
        lua.rawseti(L, -2, field)
    lua.pushvalue(L, -1)
    lua.setfield(L, registered, name)
    lua.rawseti(L, registered, <int>lua.objlen(L, registered) + 1)
    return 0


cdef void push_redis_library(State* L, int version) noexcept nogil:
    lua.createtable(L, 0, 32)
    set_function(L, b"call", _call)
    set_function(L, b"pcall", _redis_pcall)
    set_function(L, b"acl_check_cmd", _acl_check_cmd)
    set_function(L, b"setresp", _setresp)
    set_function(L, b"set_repl", _set_repl)
    set_function(L, b"replicate_commands", _replicate_commands)
    set_function(L, b"breakpoint", _breakpoint)
    set_function(L, b"debug", _debug)
    set_function(L, b"status_reply", _status_reply)
    set_function(L, b"error_reply", _error_reply)
    set_function(L, b"sha1hex", _sha1hex)
    set_function(L, b"log", _log)
    set_function(L, b"register_function", _register_function)
    set_number(L, b"LOG_DEBUG", 0)
    set_number(L, b"LOG_VERBOSE", 1)
    set_number(L, b"LOG_NOTICE", 2)
    set_number(L, b"LOG_WARNING", 3)
    set_number(L, b"REPL_NONE", 0)
    set_number(L, b"REPL_AOF", 1)
    set_number(L, b"REPL_SLAVE", 2)
    set_number(L, b"REPL_REPLICA", 2)
    set_number(L, b"REPL_ALL", REPLICATE_ALL)
    set_number(L, b"REDIS_VERSION_NUM", version)
    lua.pushfstring(L, b"%d.%d.%d", version >> 16, version >> 8 & 255, version & 255)
    lua.setfield(L, -2, b"REDIS_VERSION")
