"""Turns the keys of a parsed command into stored keys, so that every later step sees the keys of its database.

The text of a command has the keys as its client names them, also where it is forwarded with a context. Only a virtual
connection without contexts carries stored keys: those of database 0, or those that Python has been handed.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.databases cimport REGION_TAG_MASK, database_number, database_of, is_database_id
from everwrite.crdt.key_map cimport KeyTable, stored_id
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport FLAG_CONTEXT, Connection
from everwrite.server.requests.connections.virtual_connections cimport as_sender_sees
from everwrite.util.coding cimport Reader, Slice, get_varint, reader_of


cdef enum:
    ALREADY_STORED = -1         # in place of a database


cdef inline int key_database(const Connection* c) noexcept nogil:
    """The database whose prefix the keys in the connection's input lack, or ALREADY_STORED."""
    return c.session.database if c.batch.token == 0 or c.batch.flags & FLAG_CONTEXT else ALREADY_STORED


cdef inline int database_in(Slice context) noexcept nogil:
    """The database of a context; 0 for a malformed one, which `adopt_context` refuses."""
    cdef Reader r = reader_of(context)
    cdef int64_t database = <int64_t>get_varint(&r)
    return <int>database if is_database_id(database) and not r.failed else 0


# The database of a command with stored keys, as the region of its first regional key sees it.
cdef int database_of_keys(const Command* command, const Parser* parsed, const KeyTable* table) noexcept nogil


cdef inline int call_database(const Connection* c, const Command* command, const KeyTable* table) noexcept nogil:
    """The database of the command that the connection's parser holds."""
    if key_database(c) != ALREADY_STORED or command == NULL:
        return c.session.database
    cdef int found = database_of_keys(command, &c.parser, table)
    cdef int view = c.session.database
    if view and not found & REGION_TAG_MASK and database_number(found) == database_number(view):
        return view     # the `view` of `ForwardedBatches.serve_forward`
    return as_sender_sees(c, found)


cdef const char* rewrite_keys(
    Parser* parsed, int database, const KeyTable* table, const Command** command
) noexcept nogil


cdef inline const char* store_keys(
    Parser* parsed, int database, const KeyTable* table, const Command** command
) noexcept nogil:
    """Replace the keys in `parsed` by stored keys; MOVE becomes EW.MOVE. Returns NULL, or an error to reply."""
    cdef const Command* found = command[0]
    if found == NULL or not found.keyed:
        return NULL
    parsed.database = max(database, 0)
    # MOVE and COPY are atomic.
    if database <= 0 and not found.atomic and 0 < <size_t>found.only_key < parsed.count:
        if database_of(parsed.args[found.only_key]) == 0 and stored_id(table, 0, parsed.args[found.only_key]) == 0:
            return NULL
    return rewrite_keys(parsed, database, table, command)


# Look up a command that was parsed ahead or again, strip its context if it has one, and apply `store_keys`. `database`
# counts if it has none. NULL: the command is unknown, or is going to be refused.
cdef const Command* stored_command(Parser* parsed, bint has_context, int database, const KeyTable* table) noexcept nogil
