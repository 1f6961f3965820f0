"""Command lookup, key extraction and dispatch. The rows come from `command_table`.

A handler runs under the store's lock and without the GIL. It reads `call.args` and writes
exactly one reply; a command without a handler goes up to Python.
"""

from cpython.ref cimport PyObject
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.databases cimport database_number_of, put_database_prefix, without_database
from everwrite.crdt.key_map cimport KeyTable, stored_id
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.cursors cimport Cursors
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport Reply, reply_bulk, reply_null
from everwrite.util.coding cimport Buffer, Slice, put_bytes, slice_of
from everwrite.util.status cimport Status


cdef enum Family:
    FAMILY_READ = 0
    FAMILY_WRITE = 1
    FAMILY_CONNECTION = 2
    FAMILY_CONTROL = 3
    FAMILY_COUNT = 4


cdef enum:
    COMMANDS_MAX = 1024     # sizes the arrays by `Command.index`, which is neither stored nor sent
    KEY_BYTES_MAX = 65536
    KEY_SPECS_MAX = 3


cdef struct KeySpec:
    # Where some of a command's keys are; see `rows.KeySpec`.
    char keyword[16]        # upper case; empty: the keys begin at args[start]
    int start
    int last
    int step
    int limit
    bint counted            # the argument at the beginning is the number of keys that follow


cdef struct Call
cdef struct Command

ctypedef void (*Handler)(Store store, Call* call) noexcept nogil
# Whether `command` may run inside `call.command`, with the arguments of `call`. False: the error was replied.
ctypedef bint (*Authorizer)(void* policy, const Command* command, Call* call) noexcept nogil
# Watches handlers at every depth. The reply begins at `reply_start`; `changed`: it has written to the store.
ctypedef void (*Observer)(void* observer, Store store, Call* call, size_t reply_start, bint changed) noexcept nogil


cdef struct Command:
    uint64_t name[3]        # upper case, zero-padded; of a subcommand, its own word
    size_t name_size
    int parent              # 1 + the index of a subcommand's container, else 0
    int index               # into the table, and into a frontend's counters
    int arity               # arguments with the name; negative: at least
    int family
    KeySpec specs[KEY_SPECS_MAX]
    int spec_count
    int only_key            # the position of its key if it always has exactly one, else 0
    Handler run             # NULL: answered by Python
    bint keyed              # it has key specifications, or is routed like the empty key
    bint routed             # it may use keys that it does not name
    bint sweeps             # it visits all keys of a database
    bint stored_keys        # it names its keys in stored form
    bint encloses           # its arguments contain other commands
    bint has_subcommands
    bint atomic             # its changes are logged as one group
    bint noscript
    bint everywhere         # its reply waits for all live members
    bint long_              # may take long: it is about whole collections, or many keys
    bint creates            # may write a key that is not there
    bint restarts           # its handler may fail with ERR_MISSED; see `Attempt`
    bint grows              # a full database refuses it
    bint may_block
    bint divisible          # it may run in parts, one for each node
    # The row's flags of these names; see `rows.OWN_FLAGS`. A subcommand also has those of its container.
    bint read_only, cacheable, listing, no_touch, no_pause, on_sentinel, subscription, unsubscribes
    char text[40]           # lower case; "container|subcommand"


cdef struct Call:
    # args[0] is the command's name. The slices live until the handler returns.
    const Slice* args
    size_t count
    Reply* reply
    Cursors* cursors
    Buffer* scratch         # empty at the start of each command
    uint64_t hits           # reads that found their key, and those that didn't
    uint64_t misses
    int partition_bits      # of the region's ring; 0: it has none
    const uint8_t* serving  # bitmap of the partitions of it that this node answers for
    int64_t limit_ns        # set by a command that bounds how long the next one may wait; 0: it wasn't
    bint limits_all         # that bounds all that come later instead; 0: they aren't bounded
    bint unresolved         # set by a read of a key that has several values
    bint restarts           # the caller runs it again if it misses
    bint repeated           # an earlier attempt has missed
    const Command* command
    int database            # its id; the keys in `args` are in stored form
    const KeyTable* databases   # NULL: no key is mapped
    const int* selectable   # the id of each database in the client's region; NULL: that is this region
    Slice user              # empty: the default user
    uint64_t client_id      # of the connection at this node
    int level               # of the outermost command; 0: it concerns this node alone
    bint leased             # it runs at the leader
    bint sharded            # the region has several replica sets
    int depth               # commands that enclose this one: a transaction, a script, a Python handler
    bint internal           # a step of the enclosing command, rather than a command of the client
    bint aborted            # set by a handler: its atomic group is rolled back, and its reply stays
    PyObject* host          # the node's services, borrowed; NULL: there are none
    Authorizer authorize    # for commands inside others; NULL: all are allowed
    void* policy
    void* scripts           # the node's Lua interpreter, borrowed; NULL: there is none
    void* noop_runs         # the table of handlers/noop_writes.pxd; NULL: there is none
    void* memory            # the node's `MemoryLimits`, borrowed; NULL: it has no limit and no policy
    void* gate              # the node's `KeyGate`, borrowed; NULL: it serves every key
    bint allows_oom         # the enclosing script may write to a full database
    Observer prepare        # called before each handler, with `changed` False; NULL: none
    Observer observe        # called after it
    void* observer
    # Set by a blocking command that has found nothing; its reply is the one for a timeout.
    bint blocks
    int64_t block_ms        # 0: no timeout
    int64_t ready_in_ms     # when it may find something without any write; 0: never
    Buffer* retry           # the command to run at each retry, in RESP; empty: the same. NULL: it cannot block


cdef inline void note_lookup(Call* call, bint found) noexcept nogil:
    if found:
        call.hits += 1
    else:
        call.misses += 1


cdef inline void reply_value(Call* call, int found, Slice value) noexcept nogil:
    """The answer to a read: the value (`found` 1), null (0), or the error that a negative `found` is."""
    if found < 0:
        call.unresolved = found == Status.ERR_SIBLINGS
        reply_status(call.reply, found)
        return
    note_lookup(call, found)
    if found:
        reply_bulk(call.reply, value)
    else:
        reply_null(call.reply)


cdef inline bint arity_fits(const Command* command, size_t count) noexcept nogil:
    return count == <size_t>command.arity if command.arity > 0 else count >= <size_t>-command.arity


# -- lookup

cdef const Command* find_command(Slice name) noexcept nogil      # NULL when unknown
# As `find_command`, but a known subcommand in place of its container.
cdef const Command* command_of(const Slice* args, size_t count) noexcept nogil
cdef const Command* command_at(int index) noexcept nogil


# -- keys

cdef struct KeyWalk:
    # An iteration over the keys of a command. A keyed command that names none has one: the empty key, at position 0.
    const Command* command
    const Slice* args
    size_t count
    int spec                # the next one
    size_t at               # of the current specification: the next position, the end, and the step
    size_t end
    size_t step
    size_t found            # keys so far
    size_t position         # in `args`, of the current key
    Slice key


cdef inline KeyWalk keys_begin(const Command* command, const Slice* args, size_t count) noexcept nogil:
    cdef KeyWalk walk
    walk.command = command
    walk.args = args
    walk.count = count
    walk.spec = 0
    walk.at = walk.end = walk.found = walk.position = 0
    walk.step = 1
    walk.key = slice_of(b"", 0)
    if command.only_key:
        walk.spec = 1
        walk.at = command.only_key
        walk.end = min(walk.at + 1, count)
    return walk


cdef void keys_open_spec(KeyWalk* walk) noexcept nogil


cdef inline bint keys_next(KeyWalk* walk) noexcept nogil:
    """Move to the next key. False at the end."""
    while walk.at >= walk.end:
        if walk.spec >= walk.command.spec_count:
            walk.found += 1
            return walk.found == 1 and walk.command.keyed
        keys_open_spec(walk)
    walk.position = walk.at
    walk.key = walk.args[walk.at]
    walk.at += walk.step
    walk.found += 1
    return True


cdef inline int put_stored_key(Buffer* into, const KeyTable* table, int database, Slice key) noexcept nogil:
    """Append a client's key as it is stored. Nonzero: out of memory."""
    return put_database_prefix(into, stored_id(table, database, key)) | put_bytes(into, key.data, key.size)


cdef inline Slice client_key(const Call* call, Slice key) noexcept nogil:
    """A stored key of the call's database as the client names it."""
    if call.database or (call.databases != NULL and database_number_of(key) == 0):
        return without_database(key)
    return key


cdef inline int selected_id(const Call* call, int number) noexcept nogil:
    """The id that a database number selects for the call's client."""
    return call.databases.ids[number] if call.selectable == NULL else call.selectable[number]


cdef inline bint maps_keys(
    const Command* command, const Slice* args, size_t count, const KeyTable* table, int database
) noexcept nogil:
    """Whether the stored keys of a command may differ from those that its client has named."""
    cdef KeyWalk walk
    if database or table == NULL or table.count == 0:
        return database != 0
    walk = keys_begin(command, args, count)
    while keys_next(&walk):
        if stored_id(table, 0, walk.key):
            return True
    return False


# A copy of `args` with the keys in stored form, built in `space`, which is emptied first. NULL: out of memory.
cdef const Slice* stored_arguments(
    const Command* command, const Slice* args, size_t count, const KeyTable* table, int database, Buffer* space
) noexcept nogil


# -- dispatch

# Check the call, run the handler, and turn a reply that failed half-way into an error.
cdef void run_command(Store store, const Command* command, Call* call) noexcept nogil
# Run the handler of a call that has been checked, in an atomic group if it needs one.
cdef void run_checked(Store store, const Command* command, Call* call) noexcept nogil
# Look up, check and run a command within `call`. `args` has the keys as the client names them.
cdef void run_nested(Store store, Call* call, const Slice* args, size_t count) noexcept nogil
# Check arity and keys. False: the error was replied.
cdef bint check_call(const Command* command, Call* call) noexcept nogil
cdef void reply_unknown(Call* call) noexcept nogil
