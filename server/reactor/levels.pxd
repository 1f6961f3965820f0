"""Clients' commands at consistency levels: what asks other replicas first, and what waits for their acknowledgement.

A command with keys at a level above ONE goes through two phases. First the replicas are asked for what they have
of its keys and this node hasn't; then it runs like any other; last, if it wrote, its reply waits until enough
replicas have acknowledged this node's log up to it. A connection's commands never overtake each other.

Invariants: a connection is in `asking` while `c.asking`, in `held` while `c.held`; no command runs meanwhile, and
nothing is sent while it is held.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.replica.store cimport Store
from everwrite.server.reactor.connection cimport Connection
from everwrite.server.reactor.connections cimport Connections
from everwrite.server.reactor.quorums cimport LEVEL_ALL, LEVEL_ONE, LEVELS, Quorums
from everwrite.server.redis.commands cimport FAMILY_WRITE, Call, Command, arity_fits, find_command
from everwrite.server.redis.resp cimport Parser, Reply
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    REPLY_BYTES_MIN = 1 << 20           # room for a reply that is left even when all buffers are full


cdef enum Refusal:
    REFUSAL_READ_TIMEOUT = 1
    REFUSAL_UNAVAILABLE = 2
    REFUSAL_LOADING = 3
    REFUSAL_TOO_LARGE = 4


cdef enum Asked:
    ASK_REFUSED = 0             # the first one is refused, which was replied
    ASK_UNDER_WAY = 1           # the connection waits, or its first command has nothing to be asked for
    ASK_MIXED = 2               # nothing was asked: after a few commands comes one that another node answers for


cdef struct LevelCounters:
    uint64_t questions          # sent up, each for many commands
    uint64_t asked              # commands that replicas were asked for
    uint64_t held               # replies that waited
    uint64_t unavailable
    uint64_t read_timeouts
    uint64_t write_timeouts


cdef struct Divider:
    size_t end              # of an item in the question
    int read_set


cdef struct Span:
    # The reply to a write that waits for acknowledgements; one for each partition that it touched.
    size_t start            # in the connection's output
    size_t end
    uint64_t timestamp      # up to which it tells of updates
    int partition
    int level


cdef class LeveledConnections(Connections):
    cdef Store store
    cdef readonly Quorums quorums
    cdef bint locked                    # the store, by the round that runs
    cdef uint64_t seen_timestamp        # of the store, when the last write was noted
    cdef uint64_t round_timestamp       # and when the round began
    cdef object asker
    cdef Reply reply_writer
    cdef Parser scout                   # looks at the commands that may be asked for together
    cdef Buffer questions[LEVELS]       # by level: what this tick's commands ask for
    cdef Buffer dividers[LEVELS]        # when sharded: for each item of it the read set to ask
    cdef uint64_t question_numbers[LEVELS]
    cdef int64_t question_deadlines[LEVELS]     # monotonic, when the last of its commands gives up
    cdef uint64_t newest_question
    cdef int default_level
    cdef bint across                    # some keys' level is one of regions: their commands go up to Python
    cdef Buckets buckets
    cdef int bucket_count
    cdef Buckets homes                  # prefixes with a home region: 1 this one, above it another
    cdef int home_count
    cdef int64_t timeout_ns
    cdef int members                    # of the region, this node among them
    cdef bint alone                     # this node serves every key, and nobody else has to be asked for any
    cdef bint recovering                # this node may lack what it once acknowledged
    cdef LevelCounters level_counters

    cdef inline int level_of(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil:
        """The level of a command: the connection's, or the strongest of its keys' buckets, or the default.

        One of regions is above LEVEL_ALL: then it isn't for this node's region to carry the command out by itself.
        """
        if c.level:
            return c.level
        return self.default_level if self.bucket_count == 0 else self.level_by_keys(command, parsed)

    cdef inline bint wants_regions(self, const Connection* c) noexcept nogil:
        """Whether the command that a connection's parser holds has a level of regions, by its keys, or writes some
        whose home is another region. The latter also if a node has passed it on: it may not have heard of that yet."""
        cdef const Command* command
        if not (self.across or self.home_count):
            return False
        command = find_command(c.parser.args[0])
        if self.home_count > 0 and self.writes_away(command, &c.parser):
            return True
        return (
            self.across
            and c.level == 0
            and c.source.descriptor >= 0
            and self.level_of(c, command, &c.parser) > LEVEL_ALL
        )

    cdef inline int64_t patience(self, const Connection* c) noexcept nogil:
        """How long a command of the connection may wait that says nothing else."""
        cdef int64_t most = c.timeout_ns if c.timeout_ns else self.timeout_ns
        return min(most, c.each_ns) if c.each_ns else most

    cdef inline int shared_level(
        self, const Connection* c, const Command* command, const Parser* parsed
    ) noexcept nogil:
        """At which level the replicas have to take part in a command of the connection; 0: they haven't to."""
        cdef int level
        if (
            self.members == 1
            or command == NULL
            or command.first_key == 0
            or command.run == NULL
            or not arity_fits(command, parsed.count)
        ):
            return 0
        level = self.level_of(c, command, parsed)
        return level if level != LEVEL_ONE else 0

    cdef inline bint serves(self, Slice key) noexcept nogil:
        """Whether this node coordinates what clients do with a key."""
        return self.quorums.coordinates(self.quorums.partition_of(key))

    # The strongest level that the buckets say for a command's keys; keys in none, or no keys: the default.
    cdef int level_by_keys(self, const Command* command, const Parser* parsed) noexcept nogil
    # Whether a command writes a key whose home is another region.
    cdef bint writes_away(self, const Command* command, const Parser* parsed) noexcept nogil
    # Go by how long a command says that its client waits.
    cdef void take_limit(self, Connection* c, Call* call) noexcept nogil
    # The writer of replies, for one of this connection.
    cdef Reply* begin_reply(self, Connection* c) noexcept nogil
    # Lock the store, if this round hasn't yet.
    cdef void lock(self) noexcept nogil
    # Whether this node coordinates what a command does, for all of its keys.
    cdef bint serves_all(self, const Command* command, const Parser* parsed) noexcept nogil
    # Let the replicas be asked for the keys of the commands from the start of `data` on, as far as they have the first
    # one's level; the store is locked. An Asked.
    cdef int ask(self, Connection* c, int level, const uint8_t* data, size_t size) noexcept nogil
    # Answer a command with why it is refused: a `Refusal`.
    cdef void refuse(self, Connection* c, int refusal) noexcept nogil
    cdef int _ask_for(self, Connection* c, int level, const Command* command) noexcept nogil
    cdef int _ask_for_record(self, Buffer* question) noexcept nogil
    # Note the reply of a write, which begins at `start` in the output and tells of updates up to `timestamp`.
    cdef void note_write(
        self, Connection* c, const Command* command, int level, size_t start, uint64_t timestamp
    ) noexcept nogil
    # Hold back the replies of this round, if they tell of what is to be acknowledged.
    cdef void hold(self, Connection* c) noexcept nogil
    cdef int send_questions(self) except -1

    cdef void let_go(self, Connection* c) noexcept nogil
    cdef void _end_deadline(self, Connection* c) noexcept nogil
    cdef bint _waits(self, Connection* c) noexcept nogil
    cdef void _release(self) noexcept nogil
    cdef void _give_up(self, Connection* c) noexcept nogil
    cdef void _resume(self, Connection* c) noexcept nogil
    cdef void _ask_anew(self) noexcept
    cdef list _parts_of(self, int level)
