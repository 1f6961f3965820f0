"""What a node without data remembers of other nodes' answers, and when it may say it again.

A read of one key at the level ONE is answered from the cache. It is kept by one node of the region, the *owner* of
its partition among those without data, to which the others forward such reads as they would to a data node. An answer
counts as long as the data node that gave it tells which keys its log changes, without a gap since before it was asked;
a change told by any data node ends it, and so does a write that goes through here, before its reply goes to the client.

A bucket with a `max_age` extends this to reads at the default level. Every node keeps those for itself, apart from the
answers at other levels, and for at most that long from the moment when it asked.

While the region isn't well (`lasting`), an answer is given that doesn't count any more when otherwise nobody could
answer: only to clients of this node, since what these have written has ended their answers here.

Invariant: `watched` are the members that have told of every change since the cache, or their part of it, was empty.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.key_map cimport KeyTable
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, Slot
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.hot_cache cimport Entry, HotCache
from everwrite.util.coding cimport Buffer, Slice


cdef enum Begun:
    # What is to become of a command that is about to be forwarded.
    CACHED_NOTHING = 0              # it goes to its target
    CACHED_REPLIED = 1
    CACHED_HELD = 2                 # those before it are to be answered first, then with `reply`
    CACHED_BREAK = 3                # the run ends before it


@cython.final
cdef class Caching:
    cdef readonly HotCache cache        # None: this node caches nothing
    cdef readonly bint active
    cdef public bint lasting
    cdef readonly uint64_t watched      # bit mask of members
    cdef bytes owner_bytes              # the memory of `owners`
    cdef const uint8_t* owners          # by partition, the member that caches its keys: 0 this node
    cdef int bits                       # of a key's hash that say its partition
    cdef object teller
    cdef Buckets max_ages               # in milliseconds
    cdef const KeyTable* databases      # `Levels.databases`
    cdef Buffer written                 # hashes of keys that were written through here and that others own
    cdef Parser reader                  # of commands that were answered
    cdef bint run_writes                # the run of commands that is being forwarded has a write,
    cdef bint run_reads_elsewhere       # or a read that goes to the owner of its key
    cdef Slice reply                    # to the command that was begun last; it lives until the next one
    cdef uint32_t lease                 # for its answer to be kept, 0: it isn't. With one it goes without a context.

    # Whether the cache may answer a command of this form at a level.
    cdef bint takes(self, const Command* command, const Parser* parsed, int level) noexcept nogil
    # A run of commands of one connection begins to be forwarded: they go to several nodes at a time.
    cdef void begin_run(self) noexcept nogil
    # One of them, of these bytes, at a level; what it is answered with or, in `target`, where else it goes. A `Begun`.
    cdef int begin_command(
        self, Connection* c, const Command* command, const Parser* parsed, Slice text, int level, uint64_t reachable,
        int* target
    ) noexcept nogil
    # What to answer to the command at the start of `data`, which was parsed, if nobody who has its key can be reached.
    # Empty: nothing is known.
    cdef Slice last_known(
        self, const Connection* c, const Command* command, const Parser* parsed, const uint8_t* data, size_t size,
        int level
    ) noexcept nogil
    # A command of a batch was answered; with an empty reply: it won't be, and may have been run all the same.
    cdef void answered(self, const Batch* batch, const Slot* slot, Slice reply) noexcept nogil
    # Tell the owners of keys that were written through here.
    cdef int tell(self) except -1

    cdef int _max_age_ms(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil
    cdef const Entry* _look(
        self, const Connection* c, Slice key, Slice text, uint64_t reachable, int* target
    ) noexcept nogil
    cdef const Entry* _look_within(self, Slice key, Slice text, int form, uint64_t reachable, int age_ms) noexcept nogil
    cdef void _wrote(self, const Command* command, const Parser* parsed) noexcept nogil
    cdef void _wrote_key(self, uint64_t key_hash) noexcept nogil
