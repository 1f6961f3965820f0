"""One client's socket with its buffers. Knows bytes, not commands.

Invariants: output[sent:] is what the peer hasn't been given; input[executed:] is what isn't parsed yet, from
the start of a command, and an input without such bytes is empty; a DEAD connection's descriptor is closed
and its memory lives until it is reaped.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.util.coding cimport Buffer, Slice, buffer_free, slice_of


cdef extern from "<sys/socket.h>" nogil:
    ssize_t send(int descriptor, const void* data, size_t size, int flags)
    int shutdown(int descriptor, int how)
    int MSG_NOSIGNAL, MSG_DONTWAIT, SHUT_RD


cdef enum SourceKind:
    SOURCE_CLIENT = 0
    SOURCE_LISTENER = 1
    SOURCE_WAKE = 2
    SOURCE_SYNCER = 3


cdef enum ConnectionState:
    CONNECTION_OPEN = 0
    CONNECTION_CLOSING = 1      # closed once the output is sent; further input is discarded
    CONNECTION_LINGERING = 2    # our half is shut; what still comes is thrown away, so that the last reply isn't
    CONNECTION_DEAD = 3


cdef enum:
    RECEIVE_BYTES = 64 << 10
    OUTPUT_SOFT_BYTES_MAX = 1 << 20     # above it a client's commands wait until it has read
    KEPT_BUFFER_BYTES = 16 << 10        # larger buffers are given back when they are empty
    LINGER_BYTES_MAX = 64 << 20  # more than the sockets can hold of what the client has already sent
    ADDRESS_BYTES = 64


cdef struct Lack:
    # What a set of replicas has, and needs.
    int received
    int required


cdef enum Bypass:
    BYPASS_NONE = 0
    BYPASS_ALWAYS = 1
    BYPASS_ONCE = 2


cdef enum RequestFlag:
    # As in protocol/request_flags.py.
    FLAG_LEADERLESS = 1
    FLAG_ASK = 2
    FLAG_RELAY = 4
    FLAG_CONTEXT = 8
    FLAG_BLOCKING = 16
    FLAG_RECORD_READS = 32
    FLAG_CALL = 64
    FLAG_CALL_WRITES = 128


cdef enum Awaited:
    # What the reply of another node, or of Python, is for. Unless NOTHING it goes to `Connection.captured`.
    AWAITS_NOTHING = 0
    AWAITS_ATTEMPT = 1          # of a blocking command; see blocking.pxd
    AWAITS_VERSIONS = 2         # of WATCH; see transactions.pxd
    AWAITS_RESULTS = 3          # of an EXEC that is replayed


cdef enum Muting:
    # CLIENT REPLY. Unless NONE, replies are dropped when they would be sent.
    MUTE_NONE = 0
    MUTE_ALL = 1
    MUTE_NEXT = 2               # SKIP, before its command
    MUTE_CURRENT = 3            # SKIP, from that command until its reply is dropped; later commands wait


cdef enum Pausing:
    # CLIENT PAUSE
    PAUSE_NONE = 0
    PAUSE_WRITES = 1
    PAUSE_ALL = 2


cdef struct Transaction:
    bint open                   # between MULTI and EXEC
    bint failed                 # a command could not be queued
    bint writes
    bint replays                # it has commands that this node answers
    int database                # after the commands so far
    size_t count
    Buffer commands
    Buffer keys                 # in stored form, as bulk strings; the watched ones come first
    size_t key_count
    size_t watched_bytes
    size_t watched_count
    Buffer versions             # of the watched keys
    Buffer results              # the reply that is being replayed
    size_t result_at
    size_t command_at


cdef struct Source:
    # What the poller's events point to; the first field of every kind.
    int kind
    int descriptor


cdef struct Slot:
    # The place of a reply that another node gives: of a command that was forwarded (forwarding.pyx).
    Connection* connection      # NULL: it is gone, and so is whom the reply is for
    Slot* next                  # of the connection's, in order
    size_t start                # of the command, in the text of its batch
    size_t size
    int64_t deadline_ns         # monotonic
    int64_t latest_ns           # how far a stall may defer that
    uint64_t tried              # bit mask of the members that it isn't sent to again
    uint32_t lease              # for what it is answered to be cached, 0: it isn't
    int level
    int protocol
    int flags                   # of RequestFlag
    int partition               # of its key, PARTITION_ANY when it has several
    bint writes
    bint in_session             # its reply comes with a vector; see context.pxd
    bint once                   # it has a request id
    bint in_doubt               # an earlier attempt may have been applied
    bint unrecorded             # its leader has refused it with WOULD_DEFER
    bint overtaken              # a read that must not be run any more
    bint done                   # `reply` is what it waited for
    Buffer reply


cdef struct Connection:
    Source source
    uint64_t id
    int state
    int protocol                # 2 or 3
    int interest                # what the poller watches
    bint deferred               # Python owes a reply; later commands wait
    bint brief                  # that reply comes soon, so it is also sent to a client that has closed its half
    bint handed                 # that command still waits for its turn in this tick
    bint paused                 # too much output waits; later commands wait
    bint touched                # in the round's list of connections to send to
    bint ready                  # in the list of connections to go on with unasked
    size_t mark                 # output.size when the round touched it
    uint64_t replies            # of this round
    uint64_t calls[4]           # by family: its commands whose latency is not recorded yet
    int64_t calls_ns            # monotonic time at which their round began
    Parser parser
    Buffer input
    Buffer output
    Buffer pushes               # out-of-band messages that wait for the replies in front of them
    bint subscribed             # to a channel or pattern
    bint tracking               # CLIENT TRACKING is on
    int muted                   # a Muting
    size_t sent
    size_t executed             # bytes at the front of `input` that are done with
    int64_t full_ns             # monotonic time since which its input is full and it has read nothing; 0: it is not
    size_t counted              # bytes behind `sent` that `ReplyCounts` has seen
    size_t nested               # elements that the last counted reply still lacks
    size_t discarded            # bytes thrown away while lingering
    size_t accounted            # of its buffers, in the frontend's total
    uint64_t last_write_timestamp
    int level                   # consistency level, 0: the frontend's
    int flags                   # of RequestFlag, for all its commands
    int bypass                  # whether its reads go past the cache: a Bypass
    bint asking                 # the commands at its head wait until other replicas have answered, or the disk
    int64_t disk_wait_ns        # monotonic time at which its next command first waited for the disk; 0: it has not
    bint met_damage             # that command has met a damaged table
    bint held                   # its replies wait until the writes that they tell of are durable
    int refusal                 # why the commands of `credit` are refused, 0: they run
    uint64_t ask_number         # of the question that it waits for
    size_t credit               # commands at its head that the replicas have answered for
    Lack lack                   # of what, for which they are refused
    bint anew                   # it has asked before, under another ring: its deadline stays
    Buffer spans                # of held_replies.Span: the replies in `output` that wait
    size_t held_from            # where the first of them begins
    size_t spans_reached        # so many of them, from the first on, wait no longer
    Buffer repeatable           # the commands of those that changed nothing
    Slot* first_slot            # the commands that other nodes run, up to the last that it may send for now
    Slot* last_slot
    size_t ahead                # bytes of the commands behind the one being run that are forwarded with it
    int run_commands_max        # so many of them at once; 0: none were forwarded yet
    size_t run_reply_bytes      # of the replies to the newest run so far
    size_t slot_bytes           # memory of the replies that wait in slots
    uint64_t wrote_at           # bit mask of the members that its writes were sent to
    uint64_t token              # of one without a socket: what it runs is another node's, or Python's; 0: a client
    uint64_t request_id         # of a forwarded batch whose replies are recorded; 0: they are not
    uint64_t tenure             # such a batch is refused once this node has begun a later tenure
    bint traced                 # its `Client` has a trace; see `Frontend.serve_forward`
    const int* selectable       # `Call.selectable`, in the memory of its `Client`
    bint loops                  # its token is the number of a batch of this node itself
    bint roams                  # a connection with a token, whose commands may be forwarded
    bint refused                # a connection with a token, whose next command this node doesn't serve
    bint would_defer            # the reason is WOULD_DEFER
    bint clustered              # it has come to the cluster port: see reactor/redirects.pxd
    bint sentinel               # it has come to the sentinel port, which serves no data
    bint unserved               # it has been sent an error for lack of replicas
    bint dismissed              # it is closed as soon as none of its commands is in flight
    bint reads_replicas         # it has sent READONLY
    bint across                 # it has asked for a level of regions: its commands with keys go up to Python
    bint in_session
    bint behind                 # the node that runs its next command lacks what the session has seen
    Vector seen                 # the session's token
    int database
    int64_t anonymous_ns        # monotonic time since which it has not logged in; 0: it has
    Buffer user                 # empty: the default user
    bint served                 # in the list of connections whose replies are to be handed out
    int64_t timeout_ns          # how long its commands may wait, 0: as long as any
    int64_t expires_ns          # monotonic deadline of a forwarded batch as a whole; 0: none
    int64_t limit_ns            # how long its next command may wait, 0: as long as any
    int64_t each_ns             # how long its client waits for each command, 0: it hasn't said
    bint stamped                # the kernel tells when what it sends has come
    int64_t arrived_ns          # Unix time at which the newest bytes of its input came; 0: unknown
    int64_t age_ns              # how long ago that was when its turn began
    int64_t deadline_ns         # monotonic time at which what it has asked for is given up, 0: nothing
    int64_t held_deadline_ns    # the same for replies that are held
    int64_t latest_ns           # how far a stall may defer these two
    int64_t created_ms          # Unix
    int64_t active_ns           # monotonic time of the newest bytes received or sent
    uint64_t commands
    Transaction transaction
    bint readmitted             # the first command in `input` was put back: it has been authorized
    Buffer request              # a command that runs before those in `input`
    int awaits                  # an Awaited
    Buffer captured
    bint blocked                # it waits between two attempts of a blocking command
    Buffer attempt              # that command
    int64_t ticket              # its place among the waiters; 0: it has not blocked yet
    int64_t blocked_until_ns    # monotonic; 0: no timeout
    int last_command            # index into the command table, -1: none yet
    char peer[ADDRESS_BYTES]
    char local[ADDRESS_BYTES]
    Connection* previous
    Connection* next


cdef struct ConnectionList:
    # Grown when connections are made, so that adding one that isn't in it can't fail.
    Connection** items
    size_t size
    size_t capacity


cdef inline bint must_wait(const Connection* c) noexcept nogil:
    """Whether the commands that it sends wait their turn."""
    return c.deferred or c.asking or c.held or c.first_slot != NULL or c.blocked


cdef inline bint has_sequel(const Connection* c) noexcept nogil:
    """Whether its last command has further steps, which come before its input."""
    return c.request.size or c.captured.size or c.transaction.results.size


cdef inline bint is_skipped(const Connection* c) noexcept nogil:
    """Whether the command after CLIENT REPLY SKIP has no step left to begin."""
    return c.muted == Muting.MUTE_CURRENT and not (has_sequel(c) or c.readmitted)


cdef inline Slice input_waiting(const Connection* c) noexcept nogil:
    """The bytes that it has sent and that are not executed yet."""
    return slice_of(c.input.data + c.executed, c.input.size - c.executed)


cdef inline Buffer* reply_buffer(Connection* c) noexcept nogil:
    """Where a reply goes that comes from another node or from Python."""
    return &c.captured if c.awaits != AWAITS_NOTHING else &c.output


cdef inline void buffer_reset(Buffer* buffer) noexcept nogil:
    """Empty a buffer, and give back the memory of a large one."""
    buffer.size = 0
    if buffer.capacity > KEPT_BUFFER_BYTES:
        buffer_free(buffer)


cdef inline int64_t capped_wait(const Connection* c, int64_t nanoseconds) noexcept nogil:
    """A timeout, shortened to the deadline of the connection's batch."""
    return min(nanoseconds, max(c.expires_ns - monotonic_ns(), 1)) if c.expires_ns else nanoseconds


cdef Connection* connection_new(int descriptor, uint64_t id) noexcept nogil        # NULL: out of memory
cdef void connection_free(Connection* c) noexcept nogil
cdef void slot_free(Slot* slot) noexcept nogil
# Let a connection wait for no other node any more: what isn't answered yet is its batch's alone from now on.
cdef void slots_leave(Connection* c) noexcept nogil
cdef size_t connection_bytes(const Connection* c) noexcept nogil                   # memory of its buffers
cdef inline size_t output_waiting(const Connection* c) noexcept nogil:
    return c.output.size - c.sent

# One send(2) of what waits. 1: all sent, 0: the socket is full, -1: the connection is gone.
cdef int connection_send(Connection* c) noexcept nogil
# One recv(2). The number of bytes, 0 when there are none now, -1 at the end or on failure.
cdef int64_t connection_receive(Connection* c, void* data, size_t size) noexcept nogil
# From now on note when what a connection sends has come.
cdef void connection_stamp(Connection* c) noexcept nogil
cdef bint socket_ended(int descriptor) noexcept nogil          # the peer is gone and has sent nothing more
cdef bint socket_broken(int descriptor) noexcept nogil         # nothing can be sent to the peer any more
# Drop `used` bytes at the front of the waiting input, and the memory of a large one that is empty.
cdef void input_drop(Connection* c, size_t used) noexcept nogil
# Put whole commands in front of the input, between two turns. -1: out of memory.
cdef int input_prepend(Connection* c, Slice commands) noexcept nogil

cdef int listener_accept(int listener) noexcept nogil          # a non-blocking descriptor, or -1 with errno
cdef void socket_tune(int descriptor) noexcept nogil
cdef void socket_addresses(int descriptor, char* peer, char* local) noexcept nogil
cdef void socket_end_output(int descriptor) noexcept nogil
cdef void socket_refuse(int descriptor, const char* reply) noexcept nogil          # best effort, then close

cdef int64_t monotonic_ns() noexcept nogil
cdef int64_t unix_ns() noexcept nogil
cdef int64_t unix_ms() noexcept nogil

cdef int list_reserve(ConnectionList* list_, size_t capacity) noexcept nogil       # -1: out of memory
cdef void list_free(ConnectionList* list_) noexcept nogil
cdef inline void list_push(ConnectionList* list_, Connection* c) noexcept nogil:
    list_.items[list_.size] = c
    list_.size += 1
