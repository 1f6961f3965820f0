"""Stored keys for parsed commands; see databases.pxd."""

from libc.stdint cimport int64_t, uint8_t, uintptr_t

from everwrite.crdt.databases cimport DATABASES, INSTANCE_PREFIX_BYTES, database_number, database_of, without_database
from everwrite.crdt.key_map cimport KeyTable, owning_instance, stored_id
from everwrite.server.commands.handlers.rename_commands cimport copy_database, reserved_key_error, run_copy, run_move
from everwrite.server.commands.resp.dispatch cimport (
    Command, KeyWalk, arity_fits, command_of, find_command, keys_begin, keys_next, put_stored_key,
)
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.context cimport strip_context
from everwrite.util.coding cimport Slice, buffer_reserve, slice_of
from everwrite.util.decimals cimport parse_integer

cdef const char* NO_MEMORY = b"OOM out of memory; the command was not run"


cdef int database_of_keys(const Command* command, const Parser* parsed, const KeyTable* table) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
    cdef bint has_key = keys_next(&walk)
    cdef int instance, database = database_of(walk.key)
    while has_key and table.count:
        instance = owning_instance(table, walk.key)
        if instance and database_number(instance) == database_number(database):
            return instance
        has_key = keys_next(&walk)
    return database


cdef const char* rewrite_keys(
    Parser* parsed, int database, const KeyTable* table, const Command** command
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command[0], parsed.args, parsed.count)
    cdef size_t room = 0
    cdef bint maps = database > 0
    cdef int target
    if command[0].stored_keys or not arity_fits(command[0], parsed.count):
        return NULL
    while keys_next(&walk):
        if database >= 0 and database_number(database) == 0:
            if database_of(walk.key):
                return reserved_key_error()
            maps = maps or stored_id(table, database, walk.key) != 0
        room += INSTANCE_PREFIX_BYTES + walk.key.size
    target = _target_database(command[0], parsed)
    if database < 0 <= target and command[0].run == run_copy and database_number(database_of(parsed.args[2])) == target:
        return NULL     # named by the client's node, which may be in another region
    if not maps and target < 0:
        return NULL
    if not _reserve(parsed, room if target < 0 else 2 * room):
        return NO_MEMORY
    walk = keys_begin(command[0], parsed.args, parsed.count)
    while maps and keys_next(&walk) and walk.position:
        parsed.args[walk.position] = _stored(parsed, table, database, walk.key)
    return _name_target(parsed, table, table.ids[target], command) if target >= 0 else NULL


cdef int _target_database(const Command* command, const Parser* parsed) noexcept nogil:
    """The number of the database that MOVE or COPY writes to; -1 if it names no valid one."""
    cdef int64_t number = -1
    if command.run == run_copy:
        return copy_database(parsed.args, parsed.count)
    if command.run == run_move and parse_integer(parsed.args[2], &number) and 0 <= number < DATABASES:
        return <int>number
    return -1


cdef const char* _name_target(
    Parser* parsed, const KeyTable* table, int database, const Command** command
) noexcept nogil:
    """Make the key that MOVE or COPY writes in another database the second key, so that it is routed too."""
    cdef bint moves = command[0].run == run_move
    cdef Slice name = without_database(parsed.args[1 if moves else 2])
    if database_number(database) == 0 and database_of(name):
        return reserved_key_error()
    parsed.args[2] = _stored(parsed, table, database, name)
    if moves:
        parsed.args[0] = slice_of(b"ew.move", 7)
        command[0] = find_command(parsed.args[0])
    return NULL


cdef bint _reserve(Parser* parsed, size_t room) noexcept nogil:
    """Make room for keys in `parsed.words`, behind the words of an inline command. False: out of memory."""
    cdef uintptr_t before = <uintptr_t>parsed.words.data
    cdef bint is_inline = <uintptr_t>parsed.args[0].data - before < parsed.words.size
    cdef size_t i
    if not is_inline:
        parsed.words.size = 0
    if buffer_reserve(&parsed.words, room) < 0:
        return False
    for i in range(parsed.count if is_inline else 0):
        parsed.args[i].data = <const uint8_t*>parsed.words.data + (<uintptr_t>parsed.args[i].data - before)
    return True


cdef Slice _stored(Parser* parsed, const KeyTable* table, int database, Slice key) noexcept nogil:
    cdef size_t start = parsed.words.size
    put_stored_key(&parsed.words, table, database, key)
    return slice_of(parsed.words.data + start, parsed.words.size - start)


cdef const Command* stored_command(
    Parser* parsed, bint has_context, int database, const KeyTable* table
) noexcept nogil:
    cdef const Command* command
    if has_context:
        database = database_in(strip_context(parsed))
    command = command_of(parsed.args, parsed.count)
    return command if store_keys(parsed, database, table, &command) == NULL else NULL
